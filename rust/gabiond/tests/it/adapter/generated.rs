//! Checks generated files against their sources: `generated/` against `proto/`, and three pages of
//! the manual against the code. With `GABION_WRITE=1`, the tests write the files instead.

mod alerts;
mod cli;
mod metrics;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

use prost::Message as _;

use crate::common::{Scratch, source};

const OUT_OF_DATE: &str = "run `GABION_WRITE=1 cargo test -p gabion-server generated::`";

fn should_write() -> bool {
    std::env::var_os("GABION_WRITE").is_some()
}

/// Checks or rewrites a page. The text between each `<!-- generated: WHAT -->` and the next
/// `<!-- end -->` must be what `render` returns for `WHAT`.
fn check_page(path: &str, mut render: impl FnMut(&str) -> String) {
    let committed = source(path);
    let mut parts = committed.split("<!-- generated: ");
    let mut fresh = parts.next().unwrap().to_owned();
    for part in parts {
        let (what, rest) = part.split_once(" -->").unwrap();
        let (_, after) = rest.split_once("<!-- end -->").unwrap();
        let text = render(what);
        fresh += &format!("<!-- generated: {what} -->\n\n{text}\n<!-- end -->{after}");
    }
    if should_write() {
        fs::write(gabion_testkit::source_root().join(path), &fresh).unwrap();
    }
    assert!(source(path) == fresh, "{path}: {OUT_OF_DATE}");
}

fn generate(proto: &Path, into: &Path) {
    let files = protox::compile(["envoy/service/ratelimit/v3/rls.proto"], [proto]).unwrap();
    // gRPC reflection serves the same descriptors.
    fs::write(into.join("protocol.descriptors"), files.encode_to_vec()).unwrap();
    tonic_prost_build::configure()
        // Keys and values are slices of the received message, not copies of it.
        .bytes(".")
        .codec_path("crate::codec::SmallCodec")
        .include_file("protocol.rs")
        .out_dir(into)
        .compile_fds(files)
        .unwrap();
}

fn contents(folder: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let files = fs::read_dir(folder).unwrap().map(Result::unwrap);
    files
        .map(|file| (file.file_name(), fs::read(file.path()).unwrap()))
        .collect()
}

#[test]
fn the_generated_protocol_code_is_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let fresh = Scratch::new();
    let proto = root.join("proto");
    let committed = root.join("generated");
    if should_write() {
        generate(&proto, &committed);
    }
    generate(&proto, &fresh.0);
    assert!(contents(&fresh.0) == contents(&committed), "{OUT_OF_DATE}");
}
