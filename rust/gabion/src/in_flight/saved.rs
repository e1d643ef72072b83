//! Saves the leases and releases that no peer takes when gabiond stops, so that the next process
//! can still free their slots and charge their costs.
//!
//! A file is named after the state file, with `.leases-` and 16 random hexadecimal digits appended.
//! It holds the line `gabion leases 1`, and then the parcels that gossip would have sent, in their
//! wire encoding. The process that removes the file owns its leases, so they are taken once even
//! while two processes overlap. spec: state-11
//!
//! gabiond looks for such files at its start, at a reload and after an unknown release. It gives a
//! damaged file the suffix `.rejected`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use gabion_driver::{LEASES_INFIX, companions, create_directory, random_node_id, with_suffix};
use gabion_wire::Parcel;

const MAGIC: &[u8] = b"gabion leases 1\n";

/// Returns whether the parcels were saved, and logs why if not.
pub(crate) fn write(state_file: &Path, parcels: &[Parcel]) -> bool {
    let path = with_suffix(
        state_file,
        &format!("{LEASES_INFIX}{:016x}", random_node_id()),
    );
    let unfinished = with_suffix(&path, ".tmp");
    if let Err(error) = write_through(&unfinished, &path, parcels) {
        let _ = fs::remove_file(&unfinished);
        let path = path.display();
        tracing::error!(event = "slots_save_failed", "cannot write {path}: {error}");
        return false;
    }
    true
}

/// Writes under the name `unfinished` and then renames, so that no reader sees half a file.
fn write_through(unfinished: &Path, path: &Path, parcels: &[Parcel]) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend(parcels.iter().flat_map(Parcel::encode));
    // A default state file may not have been written so far.
    create_directory(path)?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(unfinished)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    fs::rename(unfinished, path)
}

/// Removes the files beside `state_file`, and returns their parcels.
pub(crate) fn take(state_file: &Path) -> Vec<Parcel> {
    let mut parcels = Vec::new();
    for path in companions(state_file, LEASES_INFIX) {
        if is_lease_file(&path) {
            parcels.extend(take_one(&path));
        }
    }
    parcels
}

/// Whether a name ends in exactly 16 digits, which leaves out `.tmp` and `.rejected` files.
fn is_lease_file(path: &Path) -> bool {
    let name = path.to_string_lossy();
    let digits = name.rsplit(LEASES_INFIX).next().unwrap_or_default();
    digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Takes the parcels of one file. A file that cannot be used gets the suffix `.rejected`, so that
/// it is kept but not tried again.
fn take_one(path: &Path) -> Vec<Parcel> {
    match read_and_remove(path) {
        Ok(parcels) => parcels,
        // Another process has taken it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            let _ = fs::rename(path, with_suffix(path, ".rejected"));
            tracing::error!(
                event = "slots_load_failed",
                "{} is set aside, and the costs of its requests are lost: {error}",
                path.display()
            );
            Vec::new()
        }
    }
}

fn read_and_remove(path: &Path) -> io::Result<Vec<Parcel>> {
    let bytes = fs::read(path)?;
    let Some(Ok(parcels)) = bytes.strip_prefix(MAGIC).map(Parcel::decode_all) else {
        return Err(io::Error::other("it is damaged, or from a later release"));
    };
    fs::remove_file(path)?;
    Ok(parcels)
}

#[cfg(test)]
mod tests {
    use gabion_rule::in_flight::{Report, Transfer};
    use gabion_wire::Release;

    use super::*;

    #[test]
    fn leases_are_taken_once_and_a_damaged_file_is_kept() {
        let directory = std::env::temp_dir().join(format!("gabion-{:x}", random_node_id()));
        fs::create_dir(&directory).unwrap();
        let state = directory.join("state");
        let transfer = Transfer {
            lease: 7,
            expiry_ns: 9,
            is_paid: false,
            parts: Vec::new(),
        };
        let release = Release {
            issuer: 1,
            lease: 8,
            token: 2,
            report: Report::costing(Some(3)),
        };
        let parcels = [Parcel::Offer(transfer), Parcel::Entrust(release)];
        assert!(write(&state, &parcels));
        let damaged = with_suffix(&state, ".leases-0123456789abcdef");
        fs::write(&damaged, [MAGIC, &[3]].concat()).unwrap();
        assert_eq!(take(&directory.join("stat")), []);
        assert_eq!(take(&state), parcels);
        assert_eq!(take(&state), []);
        let rejected = with_suffix(&damaged, ".rejected");
        assert!(rejected.exists());
        assert!(write(&directory.join("missing/state"), &parcels));
        assert!(!write(&rejected.join("state"), &parcels));
        fs::remove_dir_all(directory).unwrap();
    }
}
