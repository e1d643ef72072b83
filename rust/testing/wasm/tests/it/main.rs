//! The simulator's bridge to the browser, run natively.

mod presets;
mod session;
