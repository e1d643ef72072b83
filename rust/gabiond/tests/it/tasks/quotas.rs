//! Calendars, grants and corrections. The oracle follows them through the ends of their periods.

use gabion_testkit::wait::avoid_midnight;

use crate::common::*;

const RULES: &str = "exact_timeout_min: 1m
attributes:
  plan: {lookup: {from: user, values: {acme: pro}}}
limits:
- {name: calls, domain: d, by: user, rate: 3r/mo, tiers: {by: plan, rates: {pro: 5}},
   window: {calendar: month, starts: since, zone: zone}}
- {name: daily, domain: d, by: daily, rate: 3r/d, tiers: {by: level, rates: {pro: 9}}}
- {name: bucket, domain: d, by: bucket, rate: 3r/d, burst: 3}
";

fn start() -> Member {
    avoid_midnight(120);
    Member::start(RULES)
}

fn usage(member: &Member, query: &str) -> Value {
    member.json(&format!("GET /usage?{query}"), 200)["usage"][0].clone()
}

#[test]
fn no_change_of_date_or_zone_hands_out_a_second_quota() {
    let member = start();
    assert_eq!(member.admits("d user=a,since=2026-01-05"), 3);
    for day in 1..=31 {
        for zone in ["UTC", "Pacific/Kiritimati", "Pacific/Pago_Pago"] {
            let call = format!("d user=a,since=2026-01-{day:02},zone={zone}");
            assert_eq!(member.admits(&call), 0, "{call}");
        }
    }
    assert_eq!(usage(&member, "rule=calls&entry=a")["used"], 3);
}

#[test]
fn an_unreadable_value_gives_the_rules_own_period_and_a_warning() {
    let member = start();
    assert_eq!(member.admits("d user=a,since=soon,zone=Mars/Olympus"), 3);
    member.log_line("invalid_period");
    let end = &usage(&member, "rule=calls&entry=a")["period_end"];
    end.as_str().unwrap().assert_contains("-01T00:00:00Z");
}

#[test]
fn a_mistake_in_a_calendar_or_a_status_is_refused() {
    for (options, error) in [
        (
            "window: {calendar: day, zone: Europe/Berln}",
            "no time zone",
        ),
        ("window: {calendar: day, starts: 2027-02-30}", "not a date"),
        ("window: {calendar: day, zones: UTC}", "zones"),
        ("window: {calendar: hour}", "hour"),
        ("window: {calendar: day}, bucket: 1h", "remove bucket"),
        ("window: {calendar: day}, queue: 5", "queue"),
        ("status: 200", "400 to 599"),
    ] {
        let config = format!("limits:\n- {{name: a, by: user, rate: 3r/d, {options}}}\n");
        check(&config).unwrap_err().assert_contains(error);
    }
}

#[test]
fn a_grant_and_a_correction_show_in_the_usage_the_export_and_the_history() {
    let member = start();
    let at = member.admin.to_string();
    let cli = |line: &str| stdout(&Vec::from_iter(line.split(' ').chain(["--member", &at])));
    assert_eq!(member.admits("d user=acme"), 5);
    cli("grant calls acme 2 --id T-1 --reason outage").assert_contains("2 higher");
    cli("grant calls acme 2 --id T-1 --reason outage").assert_contains("nothing was changed");
    assert_eq!(member.admits("d user=acme"), 2);
    cli("correct calls acme -3 --id =T-2 --reason retries").assert_contains("has used 4");
    assert_eq!(member.admits("d user=acme"), 3);
    assert_eq!(member.admits("d user=other"), 3);

    let row = usage(&member, "rule=calls&entry=acme");
    assert_eq!((&row["used"], &row["limit"]), (&7.into(), &7.into()));
    assert_eq!(row["adjustments"][1]["reason"], "retries");
    let (_, csv) = member.get("/usage?lookup=plan&format=csv");
    csv.assert_contains(",granted,corrected,adjustment_ids\r\n");
    csv.assert_contains(",2,-3,\"T-1 =T-2\"\r\n");
    wait_for("the history", || {
        let (_, history) = member.get("/history");
        ["granted", "corrected", "outage", "=T-2"].map(|own| history.contains(own)) == [true; 4]
    });
    let public = member.without_token("/history");
    assert!(
        !public.contains("outage") && !public.contains("T-1"),
        "{public}"
    );

    member.post("/reset?rule=calls&entry=acme");
    assert_eq!(member.admits("d user=acme"), 7);
}

#[test]
fn a_wrong_command_changes_nothing() {
    let member = start();
    member.post("/grant?rule=daily&entry=a&hits=1&id=T-1&reason=r");
    for (command, status, error) in [
        (
            "grant?rule=daily&entry=a&hits=2&id=T-1&reason=r",
            409,
            "id_in_use",
        ),
        (
            "grant?rule=daily&entry=b&hits=1&id=T-1&reason=r",
            409,
            "id_in_use",
        ),
        (
            "grant?rule=daily&entry=a&hits=-1&id=T-2&reason=r",
            400,
            "from 1",
        ),
        (
            "grant?rule=daily&entry=a&hits=1&reason=r",
            400,
            "id is missing",
        ),
        (
            "grant?rule=daily&entry=a&hits=1&id=T-2",
            400,
            "reason is missing",
        ),
        (
            "grant?rule=bucket&entry=a&hits=1&id=T-2&reason=r",
            400,
            "no periods",
        ),
        (
            "correct?rule=daily&entry=a&hits=-1&id=T-2&reason=r",
            409,
            "used only 0",
        ),
    ] {
        let refusal = member.json(&format!("POST /{command}"), status);
        refusal.to_string().assert_contains(error);
    }
    for route in ["grant", "correct"] {
        let path = format!("/{route}?rule=daily&entry=a&hits=1&id=T-2&reason=r");
        let (status, ..) = member.send("POST", &path, "Authorization: Bearer wrong\r\n");
        assert!([401, 403].contains(&status), "{status}");
    }
    assert_eq!(member.admits("d daily=a"), 4);
    assert_eq!(member.admits("d daily=b"), 3);
}

#[test]
#[ignore = "sends 4,097 commands: ./tools/suite plans"]
fn the_number_of_adjustments_is_bounded() {
    let member = start();
    let grant = |id| format!("/grant?rule=daily&entry=k{id}&hits=1&id={id}&reason=r");
    for id in 0..4_096 {
        member.post(&grant(id));
    }
    let refusal = member.json(&format!("POST {}", grant(4_096)), 409);
    assert_eq!(refusal["code"], "too_many_adjustments");
    assert_eq!(member.post(&grant(0))["repeated"], true);
    for id in [0, 2_000, 4_095] {
        assert_eq!(member.admits(&format!("d daily=k{id}")), 4);
    }
}

#[test]
fn usage_shows_the_limit_of_the_plan_that_the_application_sent() {
    let member = start();
    assert_eq!(usage(&member, "rule=daily&entry=a")["limit"], Value::Null);
    member.hit_times("d daily=a,level=pro", 4);
    wait_for("the plan", || {
        usage(&member, "rule=daily&entry=a")["remaining"] == 5
    });
    assert_eq!(
        usage(&member, "rule=daily&entry=daily=a&entry=level=free")["limit"],
        3
    );
}

#[test]
fn a_negotiated_rate_cannot_cost_a_customer_its_plan() {
    let files = directory(&[("plans.csv", "user,plan,quota\nacme,7r/d,8r/d\n")]);
    let config = |column: &str| {
        let lookup = format!(
            "{{from: user, file: '{}'}}",
            text(&files.0.join("plans.csv"))
        );
        format!(
            "attributes: {{plan: {{lookup: {lookup}}}, quota: {{lookup: {lookup}}}}}
limits:
- {{name: calls, by: user, rate: 1r/d, tiers: {{by: plan, rates: {{pro: 5}}}},
   limit_from: {column}}}
- {{name: other, by: user, rate: 2r/d, tiers: {{by: plan, rates: {{pro: 9}}}}}}
"
        )
    };
    let error = check(&config("plan")).unwrap_err();
    error.assert_contains("without a plan in rule other");
    files.replace("plans.csv", "user,plan,quota\nacme,pro,8r/d\n");
    avoid_midnight(120);
    let member = Member::start(&config("quota"));
    member.wait_state("/state", "ready");
    assert_eq!(member.admits("api user=acme"), 8);
    assert_eq!(usage(&member, "rule=other&entry=acme")["limit"], 9);
}
