//! The file watcher that every adapter uses, and a limiter that follows its file.

use gabion::Builder;
use gabion_support::watch::{EMPTY_POLLS, Watch, starting_with};
use gabion_testkit::{Scratch, wait};

/// Polls until a change is reported, and returns the number of polls.
fn polls_until_due(watch: &mut Watch) -> u32 {
    (1..100).find(|_| watch.is_due()).expect("it is never due")
}

#[test]
fn a_change_is_reported_once_after_it_has_settled() {
    let scratch = Scratch::new();
    let path = scratch.file("a.yaml", "one");
    let mut watch = Watch::new(vec![path]);
    assert!(!watch.is_due());
    scratch.file("a.yaml", "tw");
    assert!(!watch.is_due(), "it may still be written");
    scratch.file("a.yaml", "two");
    assert!(!watch.is_due(), "it was written again");
    assert!(watch.is_due());
    watch.mark_loaded();
    assert!((0..5).all(|_| !watch.is_due()), "reported once");
    let other = scratch.file("b.yaml", "three");
    std::fs::rename(other, scratch.0.join("a.yaml")).expect("renamed");
    assert_eq!(polls_until_due(&mut watch), 2);
}

#[test]
fn a_prefix_follows_only_the_files_that_start_with_it() {
    let scratch = Scratch::new();
    let mut watch = Watch::new(vec![starting_with(&scratch.0, "config.")]);
    scratch.file("log", "one");
    assert!((0..5).all(|_| !watch.is_due()));
    scratch.file("config.yaml", "one");
    assert_eq!(polls_until_due(&mut watch), 2);
}

#[test]
fn a_truncated_file_gets_time_to_be_written() {
    let scratch = Scratch::new();
    let path = scratch.file("a.yaml", "one");
    let mut watch = Watch::new(vec![path]);
    scratch.file("a.yaml", "");
    assert!((0..EMPTY_POLLS).all(|_| !watch.is_due()));
    scratch.file("a.yaml", "two");
    assert_eq!(polls_until_due(&mut watch), 2);
    watch.mark_loaded();
    scratch.file("a.yaml", "");
    assert_eq!(polls_until_due(&mut watch), EMPTY_POLLS + 1);
}

#[test]
fn a_config_map_is_swapped_by_a_link_to_a_link() {
    let scratch = Scratch::new();
    let link = |to: &str, name: &str| {
        let part = scratch.0.join("part");
        std::os::unix::fs::symlink(to, &part).expect("a link");
        std::fs::rename(&part, scratch.0.join(name)).expect("renamed");
    };
    for (version, text) in [("..1", "one"), ("..2", "two")] {
        std::fs::create_dir(scratch.0.join(version)).expect("a version");
        scratch.file(&format!("{version}/gabiond.yaml"), text);
    }
    link("..1", "..data");
    link("..data/gabiond.yaml", "gabiond.yaml");
    let mut watch = Watch::new(vec![scratch.0.join("gabiond.yaml")]);
    assert!(!watch.is_due());
    link("..2", "..data");
    std::fs::remove_dir_all(scratch.0.join("..1")).expect("the old version is removed");
    assert_eq!(polls_until_due(&mut watch), 2);
    watch.mark_loaded();
    assert!(!watch.is_due() && !watch.is_due());
}

#[test]
fn a_directory_includes_its_files() {
    let scratch = Scratch::new();
    scratch.file("a.yaml", "one");
    let mut watch = Watch::new(vec![scratch.0.clone()]);
    for change in 0..3 {
        match change {
            0 => drop(scratch.file("b.yaml", "new")),
            1 => drop(scratch.file("a.yaml", "changed")),
            _ => std::fs::remove_file(scratch.0.join("b.yaml")).expect("removed"),
        }
        polls_until_due(&mut watch);
        watch.mark_loaded();
        assert!(!watch.is_due(), "change {change} is reported once");
    }
}

#[test]
fn a_change_is_not_missed_when_other_paths_are_watched() {
    let scratch = Scratch::new();
    let a = scratch.file("a.yaml", "one");
    let b = scratch.file("b.yaml", "1");
    let mut watch = Watch::new(vec![a.clone()]);
    scratch.file("a.yaml", "three");
    watch.set_paths(&[a, b]);
    polls_until_due(&mut watch);
    watch.mark_loaded();
    assert!(!watch.is_due());
    scratch.file("b.yaml", "22");
    polls_until_due(&mut watch);
}

#[test]
fn a_file_that_is_gone_for_a_moment_is_waited_for() {
    let scratch = Scratch::new();
    let path = scratch.file("a.yaml", "one");
    let mut watch = Watch::new(vec![path.clone()]);
    std::fs::remove_file(&path).expect("removed");
    assert!(!watch.is_due() && !watch.is_due());
    scratch.file("a.yaml", "two");
    assert_eq!(polls_until_due(&mut watch), 2);
}

#[test]
fn a_limiter_follows_its_file_and_keeps_its_rules_while_that_is_invalid() {
    let scratch = Scratch::new();
    let policy = |limit: &str| {
        let rule = format!("{{name: a, domain: d, rate: {limit}r/y, descriptors: [{{key: key}}]}}");
        scratch.file("policy.yaml", &format!("limits: [{rule}]"))
    };
    let limiter = Builder::from_file(policy("2"))
        .unwrap()
        .watch()
        .build()
        .unwrap();
    assert!(limiter.check_key("ann").is_allowed());
    let wait_for_reload = |result: &str| {
        let line = format!("gabion_config_reloads_total{{result=\"{result}\"}} 1\n");
        wait::until(&line, || limiter.metrics().contains(&line).then_some(()));
    };
    policy("many");
    wait_for_reload("refused");
    assert_eq!(limiter.check_n(&[("key", "ann")], 0).remaining(), Some(1));
    policy("9");
    wait_for_reload("done");
    assert_eq!(limiter.check_n(&[("key", "ann")], 0).remaining(), Some(8));

    let error = Builder::per_key("1r/s").watch().build().unwrap_err();
    assert!(error.to_string().contains("Builder::from_file"), "{error}");
}
