//! What a driver that rests needs of the node. spec: pmp-18

use crate::node::Node;

impl Node {
    /// Whether the pump has taken all that the node has for the table.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn is_drained(&self) -> bool {
        self.cx.outbox.is_empty()
    }

    /// Notes that the driver is not needed before this monotonic time, so its absence is no stall.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn rested_until(&mut self, mono_ns: u64) {
        self.stalls.rested_until_ns = mono_ns;
    }
}
