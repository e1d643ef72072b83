//! Checks `generated/` against `proto/`. With `GABION_WRITE=1`, it writes the folder instead.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

use prost::Message as _;

use crate::common::Scratch;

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
    let (root, fresh) = (Path::new(env!("CARGO_MANIFEST_DIR")), Scratch::new());
    let (proto, committed) = (root.join("proto"), root.join("generated"));
    if std::env::var_os("GABION_WRITE").is_some() {
        generate(&proto, &committed);
    }
    generate(&proto, &fresh.0);
    assert!(
        contents(&fresh.0) == contents(&committed),
        "run `GABION_WRITE=1 cargo test -p gabion-server generated::`"
    );
}
