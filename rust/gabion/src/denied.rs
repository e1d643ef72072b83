//! Records denials and bans for the admin API and for peers. See `docs/spec/bans.md`.

pub(crate) mod credential;
mod seal;

use gabion_rule::denied::Scope;
use gabion_rule::{Rule, RuleTable};
use gabion_table::denied::DeniedKeys;

use crate::internal::masking::{masked_key, Disclosure};
use crate::pipeline::bans::BanState;
use crate::pipeline::{Finding, Rules};
use crate::sampling::text::Text;
use crate::throttle::{Gate, Throttle, DENIALS_TARGET};
pub(crate) use seal::{decrypt, encrypt, seal, unseal};

/// The most bans that a process logs in a second.
const LINES_PER_SECOND: u16 = 100;

/// The most memory that denied keys and bans take: in their table, and to replicate or save them.
pub fn memory_bound(rules: &RuleTable) -> (u64, u64) {
    const MIB: u64 = 1 << 20;
    if rules.any_bans() {
        (14 * MIB, 21 * MIB)
    } else {
        (5 * MIB, 5 * MIB)
    }
}

/// A denial, or one that a dry run reports.
pub struct Denial<'a> {
    /// The rule's verdict.
    pub finding: Finding<'a>,
    /// The name of its counters, if it is a limit override.
    pub override_name: Option<u64>,
    /// Whether peers learn of it.
    pub is_shared: bool,
    /// Cluster time.
    pub now_ns: u64,
}

impl Denial<'_> {
    /// Adds it to `keys`, and logs a ban that it starts. `text` gives the key's text if that may be
    /// kept, and is called only for a new key or ban. Allocates only to log.
    pub fn record(&self, keys: &DeniedKeys, rules: &impl Rules, text: &dyn Fn() -> Option<Text>) {
        self.record_with(keys, rules, Disclosure::Masked, &|| false, text);
    }

    #[inline(never)]
    pub(crate) fn record_with(
        &self,
        keys: &DeniedKeys,
        rules: &impl Rules,
        disclosure: Disclosure,
        is_secret: &dyn Fn() -> bool,
        text: &dyn Fn() -> Option<Text>,
    ) {
        let check = self.finding.check;
        let table = rules.table();
        let Some(name) = table.counter_name(check.rule).or(self.override_name) else {
            return;
        };
        let scope = Scope::new(name, rules.generation(check.rule));
        let seconds = table.extensions(check.rule).ban_seconds.unwrap_or(0);
        keys.record(
            (scope.with(check.is_dry_run(), self.is_shared), check.key),
            (self.finding.charge.verdict.reading.limit, seconds),
            self.now_ns / 1_000_000,
            || seal(rules.hasher(), check.key, &text()?),
        );
        if let (BanState::Began | BanState::Dropped, Some(rule)) =
            (check.ban, table.rule(check.rule))
        {
            if check.ban == BanState::Began {
                keys.count_ban(name);
            }
            self.log(rule, seconds, disclosure, is_secret, text);
        }
    }

    #[cold]
    fn log(
        &self,
        banning: &Rule,
        seconds: u32,
        disclosure: Disclosure,
        is_secret: &dyn Fn() -> bool,
        text: &dyn Fn() -> Option<Text>,
    ) {
        static BANS: Gate = Gate::new();
        static DROPPED: Throttle = Throttle::new();
        let check = self.finding.check;
        let rule = &*banning.name;
        if check.ban == BanState::Dropped {
            if DROPPED.pass(self.now_ns) {
                let text = "too many keys are banned, so this one is only limited; shorten ban";
                tracing::warn!(event = "ban_dropped", rule, "{text}");
            }
        } else if let Some(suppressed) = BANS.pass(self.now_ns, LINES_PER_SECOND) {
            let (event, message) = if check.is_dry_run() {
                ("would_ban", "would be banned")
            } else {
                ("banned", "banned")
            };
            let text = text().unwrap_or_default();
            let masked = match disclosure {
                Disclosure::Masked => masked_key(&text, check.key, Some(banning), is_secret()),
                Disclosure::Shown | Disclosure::Hashed => None,
            };
            let key = masked.as_deref().unwrap_or(&text);
            tracing::warn!(
                target: DENIALS_TARGET,
                event, rule, key, seconds, suppressed, "{message}"
            );
        }
    }
}
