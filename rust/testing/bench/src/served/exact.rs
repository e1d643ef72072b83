//! One member, one key, many clients: exactly the limit is admitted.

use super::{ServedOptions, load, members};
use crate::BenchError;
use crate::limits::{EXACT_CALLS, EXACT_LIMIT, EXACT_TIMES};
use crate::report::{Bar, Figure};

/// Runs it several times, each with a fresh key.
///
/// # Errors
/// The member does not start or answer.
pub async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let (_dir, gabiond) = members(options, 1, &format!("rate: {EXACT_LIMIT}r/d")).await?;
    let mut figures = Vec::new();
    for n in 1..=EXACT_TIMES {
        let admitted = load::offer(&gabiond, n, EXACT_CALLS, 0.01).await?.admitted;
        let name = format!("admitted of a burst of {EXACT_CALLS} calls, run {n}");
        let target = Bar::Exactly(EXACT_LIMIT as f64);
        figures.push(Figure::barred(name, admitted as f64, "hits", target));
    }
    Ok(figures)
}
