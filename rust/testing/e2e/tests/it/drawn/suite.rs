//! Runs of many scenarios. They take minutes, so `tools/oracle` starts them.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use gabion_testkit::wait::PATIENCE;

use super::coverage::Coverage;
use super::ideal::Ideal;
use super::run::{Finding, run};
use super::scenario::Scenario;
use super::shrink::Shrinker;
use super::{billing, draw};

/// Scenarios mostly wait, so several run at once.
const AT_ONCE: usize = 3;
/// How long members get to agree where they are expected not to.
const SHORT_PATIENCE: Duration = Duration::from_secs(20);
/// The seeds among which the next scenario is chosen, for the pairs that it adds.
const CANDIDATES: u64 = 12;
const SEEDS_MAX: u64 = 20_000;

pub(super) fn describe(scenario: &Scenario, finding: &Finding) -> String {
    let mut taken = scenario.clone();
    taken.steps.truncate(finding.steps_taken);
    format!("{taken}# {}: {}", finding.subject, finding.text)
}

/// Runs `check` on each item, and fails with all that it has returned.
fn check_each<T: Send>(items: Vec<T>, check: impl Fn(T) -> Result<(), String> + Sync) {
    assert!(!items.is_empty(), "there is nothing to run");
    let items = Mutex::new(items.into_iter());
    let failures = Mutex::new(Vec::new());
    let work = || loop {
        let Some(item) = items.lock().unwrap().next() else {
            break;
        };
        if let Err(failure) = check(item) {
            failures.lock().unwrap().push(failure);
        }
    };
    std::thread::scope(|scope| (0..AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Runs a scenario. If it fails, prints it with the logs, and then shrinks it.
fn check(name: &str, scenario: &Scenario) -> Result<(), String> {
    let is_hasty = std::env::var_os("ORACLE_HASTY").is_some();
    let Err(finding) = run(scenario, if is_hasty { SHORT_PATIENCE } else { PATIENCE }) else {
        println!("{name} passes");
        return Ok(());
    };
    println!(
        "{}\n# {name}\n{}",
        finding.logs,
        describe(scenario, &finding)
    );
    let mut shrinker = Shrinker {
        scenario: scenario.clone(),
        finding,
        run: |scenario: &Scenario| run(scenario, SHORT_PATIENCE),
    };
    if !is_hasty {
        shrinker.shrink();
    }
    let shrunk = describe(&shrinker.scenario, &shrinker.finding);
    Err(format!("# {name}\n{shrunk}\n"))
}

pub(super) fn read(path: &Path) -> Scenario {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let scenario = text.and_then(|text| text.parse());
    scenario.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Scenarios that together cover every valid pair, with their seeds.
fn covering() -> (Vec<(u64, Scenario)>, Coverage) {
    let whole = Coverage::whole();
    let mut covered = Coverage::default();
    let mut chosen = Vec::new();
    for first in (1..SEEDS_MAX).step_by(usize::try_from(CANDIDATES).unwrap()) {
        let candidates = (first..first + CANDIDATES).map(|seed| {
            let scenario = draw::scenario(seed);
            (Coverage::of(&scenario), seed, scenario)
        });
        let best = candidates.max_by_key(|(own, ..)| own.beyond(&covered).len());
        let (coverage, seed, scenario) = best.unwrap();
        if !coverage.beyond(&covered).is_empty() {
            covered.add(&coverage);
            chosen.push((seed, scenario));
        }
        if whole.beyond(&covered).is_empty() {
            return (chosen, covered);
        }
    }
    panic!("no seed covers {:?}", whole.beyond(&covered));
}

#[test]
#[ignore = "run by tools/oracle"]
fn every_pair_agrees_with_the_ideal_limiter() {
    let (scenarios, covered) = covering();
    println!(
        "seeds: {:?}",
        Vec::from_iter(scenarios.iter().map(|own| own.0))
    );
    check_each(scenarios, |(seed, scenario)| {
        check(&format!("seed {seed}"), &scenario)
    });
    println!("{covered}");
}

/// Each unit of the calendar meets each proxy once.
#[test]
#[ignore = "run by tools/oracle"]
fn every_calendar_agrees_with_the_books() {
    check_each(Vec::from_iter(0..15), billing::check);
}

/// Runs the seeds and the files in `ORACLE_RUN`.
#[test]
#[ignore = "run by tools/oracle"]
fn the_given_scenarios_agree_with_the_ideal_limiter() {
    let given = std::env::var("ORACLE_RUN").expect("ORACLE_RUN: run ./tools/oracle");
    let covered = Mutex::new(Coverage::default());
    check_each(given.lines().collect(), |name| {
        let scenario = match name.parse() {
            Ok(seed) => draw::scenario(seed),
            Err(_) => Ideal::sift(&read(Path::new(name))).expect("a valid setup"),
        };
        covered.lock().unwrap().add(&Coverage::of(&scenario));
        check(name, &scenario)
    });
    println!("{}", covered.lock().unwrap());
}
