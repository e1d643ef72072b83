//! Paced rules in running members: the ordinal setting, and how a denial on a share is reported.

use crate::common::*;

const STRICT: &str =
    "{name: a, domain: d, rate: 40r/w, pace: strict, members: 4, descriptors: [{key: k}]}";

#[test]
fn a_strict_rule_without_an_ordinal_is_rejected_with_advice() {
    let output = check(&format!("limits: [{STRICT}]")).unwrap_err();
    let wanted = "runtime: rule a is pace=strict, so each member needs a unique ordinal; set \
                  runtime.member_place";
    assert!(output.contains(wanted), "{output}");
    let placed = format!("{PORTS}runtime: {{member_place: 3}}\nlimits: [{STRICT}]\n");
    check(&placed).unwrap();
}

#[test]
fn the_ordinal_can_come_from_the_environment() {
    let place = [("GABION_RUNTIME_MEMBER_PLACE", "2")];
    let member = Member::start_with(&format!("{PORTS}limits: [{STRICT}]\n"), &place);
    assert_eq!(member.code("d k=x"), Code::OverLimit);
}

// spec: pace-7, pace-8
#[test]
fn a_denial_on_a_share_says_so_in_headers_metadata_log_explain_and_metrics() {
    let config = format!(
        "runtime: {{member_place: 0}}\nresponse_headers: [denied, all]\nlog: {{format: json}}\n\
         limits: [{STRICT}]\n"
    );
    let member = Member::start(&config);
    // A new member has no history for the current window, so it denies although nothing is used.
    let answer = member.hit("d k=x");
    assert_eq!(answer.overall_code(), Code::OverLimit);
    let headers = headers(&answer);
    assert_eq!(headers["x-ratelimit-denied-on"], "share");
    assert_eq!(headers["x-ratelimit-remaining"], "0");
    assert!(headers["ratelimit"].ends_with(";share"));
    let metadata = answer.dynamic_metadata.as_ref().unwrap();
    assert!(metadata.fields.contains_key("on_share"), "{metadata:?}");
    let line: Value = member.log_line("gabion::denials").parse().unwrap();
    line.assert_fields("on_share=true used=0");
    let output = stdout(&["explain", "--member", &member.admin.to_string(), "d", "k=x"]);
    output.assert_contains("denies on this member's share; the limit has room");
    assert_eq!(member.metric("gabion_table_share_denials_total"), 1.0);
}

// spec: pace-10
#[test]
fn two_members_with_the_same_ordinal_log_a_warning() {
    let strict = format!("runtime: {{member_place: 1}}\nlimits: [{STRICT}]\n");
    for member in cluster::<2>(&strict).each_ref() {
        member.log_line("DuplicatePlace");
        member.log_line("ordinal=1");
    }
}

// spec: pace-7
#[test]
fn a_member_that_has_been_up_for_a_window_admits_its_first_request() {
    let limits = format!("limits: [{}]", STRICT.replace("r/w", "r/s"));
    let head = "runtime: {member_place: 0}\nstorage: {override_cardinality: 0}\n";
    let idle = Member::start(&format!("{head}{limits}"));
    let empty = Member::start(&format!("{head}limits: []"));
    // This needs real time to pass: one window plus the allowance for clock skew.
    std::thread::sleep(std::time::Duration::from_millis(1_300));
    empty.reload(&format!("{PORTS}{head}{limits}"));
    assert_eq!([idle.code("d k=x"), empty.code("d k=x")], [OK; 2]);
}
