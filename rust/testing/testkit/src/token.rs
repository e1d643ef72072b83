//! The admin token of the members that this process starts.
//!
//! [`Process`](crate::process::Process) puts it where a member looks for its generated token, so
//! every member without a configured token accepts it, and every `gabiond` command finds it.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

/// The name of the generated token's file in a state directory.
pub const FILE_NAME: &str = "admin-token";

/// The token. It is random, because the demo's members have it too.
pub fn secret() -> &'static str {
    static SECRET: LazyLock<String> = LazyLock::new(|| {
        let mut bytes = [0; 16];
        let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
        read.expect("random bytes");
        format!("{:032x}", u128::from_ne_bytes(bytes))
    });
    &SECRET
}

/// The value of an `Authorization` header with the token.
pub fn bearer() -> &'static str {
    static BEARER: LazyLock<String> = LazyLock::new(|| format!("Bearer {}", secret()));
    &BEARER
}

/// That header as a line that ends in CR LF.
pub fn header_line() -> String {
    format!("Authorization: {}\r\n", bearer())
}

/// Makes it the generated token of this state directory.
pub fn plant(directory: &Path) -> io::Result<()> {
    // Members that share a directory may start from several threads.
    static PLANTING: Mutex<()> = Mutex::new(());
    let _turn = PLANTING.lock();
    let path = directory.join(FILE_NAME);
    if fs::read_to_string(&path).is_ok_and(|text| text == secret()) {
        return Ok(());
    }
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(secret().as_bytes())
}
