//! The effect of resets and flags on decisions, standalone and in a cluster.

use crate::common::*;
use gabion_admin::api::commands::CommandError;
use gabion_driver::ControlError;
use gabion_node::Reach;
use gabion_rule::Share;
use gabion_server::member::Member;

const RULES: &str = "flags: {new: {default: off}, some: {default: 30%}}\nlimits:\n\
    - {name: a, domain: d, limiter: l, rate: 3r/d, descriptors: [{key: k}]}\n\
    - {name: b, domain: d, limiter: l, rate: 2r/d, descriptors: [{key: other}]}\n\
    - {name: c, domain: e, limiter: l, rate: 1r/d, descriptors: [{key: k}]}\n\
    - {name: off, domain: d, rate: 1r/d, descriptors: [{key: off}], if_flag: new}\n\
    - {name: part, domain: d, rate: 1r/d, descriptors: [{key: part}], if_flag: some}\n";

#[tokio::test]
async fn a_reset_starts_every_rule_of_the_limiter_afresh_and_nothing_else() {
    let member = in_process(RULES);
    assert_eq!(member.admits("d k=x"), 3);
    assert_eq!(member.admits("d other=x"), 2);
    assert_eq!(member.admits("e k=x"), 1);
    let done = member.reset_limiter("l", Some("d")).await.unwrap();
    assert_eq!((done.len(), done[0].domain.as_str()), (1, "d"));
    assert_eq!(done[0].reach, Reach::Local, "this member counts alone");
    assert_eq!(member.admits("d k=x"), 3);
    assert_eq!(member.admits("d other=x"), 2);
    assert_eq!(member.admits("e k=x"), 0);
    let both = member.reset_limiter("l", None).await.unwrap();
    let output: Vec<(&str, bool)> = both
        .iter()
        .map(|r| (r.domain.as_str(), r.generation > 0))
        .collect();
    assert_eq!(output, [("d", true), ("e", true)]);
    assert!(both[0].generation > done[0].generation);
    assert_eq!(member.admits("d k=x"), 3);
    assert_eq!(member.admits("e k=x"), 1);
}

#[tokio::test]
async fn unknown_names_change_nothing_and_get_a_suggestion() {
    let member = in_process(RULES);
    member.admits("d k=x");
    let error = member.reset_limiter("pars", None).await.unwrap_err();
    assert!(matches!(error, CommandError::NoLimiter { .. }));
    assert!(error.to_string().ends_with("did you mean part?"), "{error}");
    let error = member.reset_limiter("l", Some("z")).await.unwrap_err();
    assert!(error.to_string().contains("no rule of domain z"), "{error}");
    let error = member.set_flag("neww", None).await.unwrap_err();
    assert!(error.to_string().contains("did you mean new?"), "{error}");
    assert_eq!(member.admits("d k=x"), 0);
}

#[tokio::test]
async fn a_flag_that_is_off_takes_its_rule_out_of_the_request() {
    let member = in_process(RULES);
    assert_eq!(member.admits("d off=x"), 100);
    assert_eq!(
        member.set_flag("new", Some(Share::ON)).await,
        Ok(Reach::Local)
    );
    assert_eq!(
        member.admits("d off=x"),
        1,
        "nothing was counted while it was off"
    );
    let state = &member.flags()[0];
    assert_eq!(
        (state.name.as_str(), state.default, state.set),
        ("new", Share::OFF, Some(Share::ON))
    );
    assert_eq!(member.set_flag("new", None).await, Ok(Reach::Local));
    assert_eq!(member.admits("d off=x"), 100);
    assert_eq!(member.flags()[0].share(), Share::OFF);
}

#[tokio::test]
async fn a_partial_flag_is_stable_per_key_also_over_a_reset() {
    let member = in_process(RULES);
    let limited = || -> Vec<bool> {
        let value = |n: &u32| member.admits(&format!("d part={n}")) < 100;
        (0..200).map(|n| value(&n)).collect()
    };
    let first = limited();
    let on = first.iter().filter(|on| **on).count();
    assert!((30..=90).contains(&on), "30 % of 200: {on}");
    assert_eq!(limited(), first);
    member.reset_limiter("part", None).await.unwrap();
    assert_eq!(limited(), first);
    member.set_flag("some", Share::percent(60)).await.unwrap();
    let more = limited();
    assert!(first.iter().zip(&more).all(|(was, is)| *is || !*was));
    assert!(more.iter().filter(|on| **on).count() > on);
}

/// Starts `N` members and waits until they are connected.
fn cluster<const N: usize>(keys: bool) -> ([Member; N], Scratch) {
    let dir = Scratch::new();
    let peers = dir.file("peers", "");
    let key = dir.file("key", &format!("1:{}\n", "5a".repeat(32)));
    let auth = format!(", auth_key_file: {key:?}");
    let auth = if keys { auth.as_str() } else { "" };
    let config =
        format!("{RULES}gossip: {{bind: '127.0.0.1:0'{auth}}}\ndiscovery: {{file: {peers:?}}}");
    let members = [&*config; N].map(in_process);
    let line = |member: &Member| format!("{}\n", until("a socket", || member.addresses().gossip));
    dir.replace("peers", &members.each_ref().map(line).concat());
    for member in &members {
        wait_for("all peers are up", || {
            let snapshot = member.gossip().unwrap();
            snapshot.peers.iter().filter(|p| p.up && p.hears_us).count() == N - 1
        });
    }
    (members, dir)
}

#[tokio::test]
async fn a_reset_at_one_member_resets_all_and_counts_go_on_together() {
    let ([a, b, c], _dir) = &cluster(false);
    assert_eq!(a.admits("d k=x"), 3);
    all_see([b, c], "d k=x", 0);
    let done = b.reset_limiter("l", Some("d")).await.unwrap();
    assert_eq!(done[0].reach, Reach::Cluster);
    assert_eq!(b.code("d k=x"), Code::Ok, "immediate on this member");
    wait_for("the others follow", || c.code("d k=x") == Code::Ok);
    wait_for("and a too", || a.code("d k=x") == Code::Ok);
    all_see([a, b, c], "d k=x", 0);
}

#[tokio::test]
async fn a_flag_reaches_all_members_with_or_without_a_gossip_key() {
    let ([a, b], _dir) = &cluster(true);
    assert_eq!(a.set_flag("new", Some(Share::ON)).await, Ok(Reach::Cluster));
    wait_for("b follows", || b.flags()[0].set == Some(Share::ON));
    assert_eq!(b.admits("d off=y"), 1);
    assert_eq!(b.set_flag("new", None).await, Ok(Reach::Cluster));
    wait_for("a follows", || a.flags()[0].set.is_none());
    let ([a, b], _dir) = &cluster(false);
    assert_eq!(a.set_flag("new", Some(Share::ON)).await, Ok(Reach::Cluster));
    wait_for("b follows", || b.flags()[0].set == Some(Share::ON));
    a.leave(PATIENCE);
    let error = a.reset_limiter("l", None).await.unwrap_err();
    assert_eq!(error, CommandError::Gossip(ControlError::NotRunning));
}

#[test]
fn a_key_is_reset_by_the_rule_and_text_that_the_log_shows() {
    let member = crate::common::Member::start(
        "limits: [{name: r, limiter: l, domain: d, rate: 1r/d, descriptors: [{key: a}, {key: b}]}]",
    );
    assert_eq!(member.admits("d a=1,b=2"), 1);
    member.post("/reset?limiter=r&entry=a=1,b=2");
    assert_eq!(member.admits("d a=1,b=2"), 1);
}
