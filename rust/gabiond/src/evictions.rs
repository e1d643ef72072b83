//! Logs evictions of live counts from the counter table.

use std::sync::Arc;

use gabion::table::TableStats;

use crate::engine::Engine;
use crate::limits::{LOG_WINDOW, WATCH_EVERY};

/// Warns as soon as rows are evicted, then at most once per [`LOG_WINDOW`]. Never returns.
pub(crate) async fn report(engine: Arc<Engine>) {
    let mut before = TableStats::default();
    loop {
        let now = engine.policy().counters().map(|table| table.stats());
        let now = now.unwrap_or_default();
        let rows = now.evicted_rows.saturating_sub(before.evicted_rows);
        if rows > 0 {
            let hits = now.evicted_hits.saturating_sub(before.evicted_hits);
            let exhausted = now
                .evicted_exhausted
                .saturating_sub(before.evicted_exhausted);
            tracing::warn!(
                "the counter table is full: evicted {rows} live keys ({hits} hits, {exhausted} \
                 keys at their limit), so their clients can exceed a limit; raise \
                 the rule's cardinality if it has one, or storage.table_bytes. GET /rules shows \
                 which rule is full"
            );
        }
        before = now;
        tokio::time::sleep(if rows > 0 { LOG_WINDOW } else { WATCH_EVERY }).await;
    }
}
