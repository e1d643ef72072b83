//! The compiled form of a policy, and what evaluating it needs from the pipeline.

pub use crate::evaluate::Environment;
pub use crate::key_states::KeyStates;
pub use crate::program::Program;
pub use crate::request::KnownFlags;
