//! A limiter whose local list is missing or unusable. spec: lkp-6

use gabion::Limiter;
use gabion_testkit::Scratch;

/// A policy that blocks the addresses in the file `name`.
fn blocking(files: &Scratch, name: &str) -> String {
    let dir = files.0.display();
    format!(
        "attributes:
  {name}: {{lookup: {{from: ip, file: '{dir}/{name}', networks: true, copy_dir: '{dir}'}}}}
limits: [{{name: block, by: ip, only_if: [{{{name}: '*'}}], mode: deny}}]"
    )
}

#[test]
fn a_list_that_gives_no_entries_fails_a_build_and_a_reload() {
    let files = Scratch::new();
    files.file("good", "203.0.113.7\n");
    files.file("empty", "");
    let limiter = Limiter::builder(blocking(&files, "good")).build().unwrap();
    for name in ["missing", "empty"] {
        let policy = blocking(&files, name);
        let built = Limiter::builder(&policy).build().map(drop);
        for error in [built.unwrap_err(), limiter.reload(&policy).unwrap_err()] {
            let expected = format!("lookup {name} has no usable list");
            assert!(error.to_string().contains(&expected), "{error}");
        }
    }
}
