//! Connects the driver's state file to the zones. Its status lives in the first zone's header.
//!
//! The status of loading and saving is in shared memory, so that every worker can wait for the load
//! and report the last save.
//!
//! The driver restarts with every reload, and would forget its peers' counts. So if the state file
//! is off or cannot be saved, the same format is written to an anonymous file in memory, which the
//! next driver reads.

use std::sync::{Arc, OnceLock};

use gabion_driver::{KeySecret, Persistence, StateStatus, StatusWords};
use gabion_table::Mem;

use crate::config::settings::{Settings, shared_hasher};
use crate::memory::zone::{AT_STATE_STATUS, Zone};

/// Lets the library keep the state file's status in words of the zone's header.
impl<M: Mem + Send + Sync> StatusWords for Zone<M> {
    fn get(&self, index: usize) -> u64 {
        self.head().load(AT_STATE_STATUS + index)
    }

    fn set(&self, index: usize, value: u64) {
        self.head().swap(AT_STATE_STATUS + index, value);
    }
}

/// Created by the master, so that the workers of all its configurations inherit it.
static IN_MEMORY: OnceLock<Persistence> = OnceLock::new();

/// Lets each leader pass its counts to the next one without a state file. For the master.
///
/// # Errors
/// The system provides no anonymous file.
pub(crate) fn prepare_handoff(settings: &Settings) -> std::io::Result<()> {
    if let (None, Some(hasher)) = (IN_MEMORY.get(), shared_hasher(settings)) {
        let _ = IN_MEMORY.set(Persistence::in_memory(KeySecret::Shared(hasher))?);
    }
    Ok(())
}

/// The status that all workers share.
pub(crate) fn status<M: Mem + Send + Sync + 'static>(lead: &Arc<Zone<M>>) -> StateStatus {
    StateStatus::new(Arc::<Zone<M>>::clone(lead))
}

/// A copy of the status, for reporting.
pub(crate) fn snapshot<M: Mem>(lead: &Zone<M>) -> StateStatus {
    let words: [std::sync::atomic::AtomicU64; StateStatus::WORDS] =
        std::array::from_fn(|index| lead.head().load(AT_STATE_STATUS + index).into());
    StateStatus::new(Arc::new(words))
}

/// Where a new driver loads and saves its counts. `lead` is the first zone.
pub(crate) fn persistence<M: Mem + Send + Sync + 'static>(
    settings: &Settings,
    lead: &Arc<Zone<M>>,
) -> std::io::Result<Option<Persistence>> {
    // Saved keys are hashes under the counter secret. Without a secret that the cluster shares, the
    // zone has a random one.
    let generated = KeySecret::Generated(lead.kept().secret);
    let secret = shared_hasher(settings).map_or(generated, KeySecret::Shared);
    // A standalone driver opens no socket.
    let standalone = settings.gossip_bind().is_none();
    let mut persistence = match (settings.state_file(), IN_MEMORY.get()) {
        (Some(file), in_memory) => {
            let mut on_disk = Persistence::new(file, secret.clone(), status(lead), standalone);
            if let Some(in_memory) = in_memory {
                on_disk.fall_back_on(in_memory);
            }
            on_disk
        }
        // Without gossip there are no peers' counts to pass on, so this driver gets a file of its
        // own.
        (None, _) if standalone => Persistence::in_memory(secret.clone())?,
        (None, Some(in_memory)) => in_memory.clone(),
        // The master could make no such file, so nothing is loaded or saved.
        (None, None) => return Ok(None),
    };
    // The in-memory file may date from an earlier configuration, which had other settings.
    persistence.secret = secret;
    persistence.standalone = standalone;
    Ok(Some(persistence))
}
