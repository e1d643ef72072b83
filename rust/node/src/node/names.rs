//! Replicates the names of customers, so that every member can export their usage. spec: use-8

use std::sync::Arc;

use crate::node::Node;
use crate::registers::{Merged, NameSource};

impl Node {
    /// Sets the store from which names are sent. Returns whether it is the first, so that the node
    /// has yet to be told of the names that are there.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_name_source(&mut self, source: Arc<dyn NameSource>) -> bool {
        self.registers.names.source.replace(source).is_none()
    }

    /// Sends the names at these places of the store to every peer.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn publish_names(&mut self, places: &[u32]) {
        if !places.is_empty() {
            self.registers.log_names(places);
            self.merged(Merged::Newer);
        }
    }

    /// Keeps sealed names from a state file for [`Node::take_names`].
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn load_names(&mut self, sealed: Vec<Vec<u8>>) {
        self.registers.names.waiting.extend(sealed);
    }

    /// The sealed names that have arrived since the last call.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn take_names(&mut self) -> Vec<Vec<u8>> {
        self.registers.names.take()
    }

    /// What a state file must keep: the sealed names that nobody has taken, and the store.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn names_to_save(&self) -> (Vec<Vec<u8>>, Option<Arc<dyn NameSource>>) {
        let names = &self.registers.names;
        (names.waiting.clone(), names.source.clone())
    }
}
