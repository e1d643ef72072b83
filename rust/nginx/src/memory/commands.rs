//! Stores control commands (resets and flag changes) in the zones.
//!
//! Requests in every worker must see a command without a lock, so it is written next to each rule
//! that it concerns. A reset raises a limiter's reset generation, which is hashed into every key,
//! so the old counts are no longer found.
//!
//! The driver cannot reach a zone that a reload has replaced, in which old workers still select
//! their queued requests. So it also leaves each command in the shared memory of denied keys, which
//! reloads keep. spec: que-8

use std::collections::BTreeMap;
use std::sync::Arc;

use gabion_driver::{ControlConfig, Registers};
use gabion_rule::{
    ControlCommand, ControlState, Rule, Share, Switch, applied, concerns, flag_name, limiter_name,
};
use gabion_table::Mem;
use gabion_table::denied::DeniedKeys;
use gabion_wire::GenerationEntry;

use crate::memory::zone::{FLAGS_OF_RULE, Zone};

/// The name of the total that counts the commands which the driver has left in totals. Old workers
/// watch it, to learn that there is something to apply.
const COMMANDS: u64 = u64::from_be_bytes(*b"commands");
/// Set in the total of a flag, so that a command which restores the flag's default differs from no
/// command at all.
const IS_SET: u64 = 1;

/// The identifiers by which control commands address one rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// The hash of its limiter, for resets.
    pub limiter: u64,
    /// The hashes of its own flag and of its charge's flag.
    pub flags: [Option<u64>; FLAGS_OF_RULE],
}

impl Names {
    /// The identifiers of `rule`.
    pub fn of(rule: &Rule) -> Names {
        Names {
            limiter: limiter_name(&rule.domain, &rule.limiter),
            flags: switches(rule).map(|switch| Some(flag_name(&switch?.flag.name))),
        }
    }
}

/// A rule's own flag condition, and that of its `charge`.
///
/// A rule's `charge` counts hits after the response, and can depend on a flag of its own.
pub(crate) fn switches(rule: &Rule) -> [Option<&Switch>; FLAGS_OF_RULE] {
    let charge = rule
        .charge
        .as_ref()
        .and_then(|charge| charge.switch.as_ref());
    [rule.switch.as_ref(), charge]
}

/// A zone with its rules' identifiers, in table order.
pub(crate) type NamedZone<M> = (Arc<Zone<M>>, Vec<Names>);

/// A new driver's initial reset generations, and a callback that applies later control commands to
/// every zone.
// spec: ord-3, ord-4
pub(crate) fn standing<M: Mem + Send + Sync + 'static>(zones: Vec<NamedZone<M>>) -> ControlConfig {
    let mut generations = Vec::new();
    for (zone, rules) in &zones {
        for (rule, names) in rules.iter().enumerate() {
            generations.push(GenerationEntry {
                limiter: names.limiter,
                generation: zone.reset_generation(rule),
            });
        }
    }
    // Zones do not store the versions of flags, so the driver starts without any. The zones keep
    // their last settings until a peer sends the current ones.
    let kept = Registers::new(generations, []);
    ControlConfig {
        kept,
        on_command: Some(Box::new(move |command| {
            for zone in &zones {
                apply(zone, command);
            }
        })),
    }
}

/// Applies a control command to one zone.
pub(crate) fn apply<M: Mem>(named: &NamedZone<M>, command: ControlCommand) {
    let (zone, names) = named;
    write(zone, names, command);
    // The rest leaves the command in a total, for old workers. A configuration with queues always
    // has that memory.
    let Some(keys) = zone.table.denied_keys() else {
        return;
    };
    // The command alone, packed like a rule's control word. The total is named by the hash of the
    // limiter or the flag.
    let word = applied(ControlState::default(), command).word();
    match command {
        ControlCommand::Reset { limiter, .. } => {
            let is_own = names.iter().any(|rule| rule.limiter == limiter);
            // A reset generation only rises, so an old or repeated reset changes nothing.
            if !is_own || word <= keys.total(limiter) {
                return;
            }
            keys.set_total(limiter, word);
        }
        // A flag is stored even if no rule uses it, since a reload may add such a rule.
        ControlCommand::Flag { flag, .. } => keys.set_total(flag, word | IS_SET),
    }
    keys.add_to_total(COMMANDS, 1);
}

/// A number that changes whenever [`catch_up`] may have more to apply.
#[cfg(feature = "ngx-module")]
pub(crate) fn revision(keys: &DeniedKeys) -> u64 {
    keys.total(COMMANDS)
}

/// Applies the commands that a zone has missed since a reload replaced it.
#[cfg(feature = "ngx-module")]
pub(crate) fn catch_up<M: Mem>(zone: &Zone<M>, rules: &[Names], keys: &DeniedKeys) {
    for (rule, names) in rules.iter().enumerate() {
        let generation = ControlState::from_word(keys.total(names.limiter)).generation();
        if generation > zone.reset_generation(rule) {
            zone.change_control_state(rule, 0, names.flags[0], &|before| {
                before.with_generation(generation)
            });
        }
        for (flag_index, flag) in names.flags.into_iter().enumerate() {
            let word = flag.map_or(0, |flag| keys.total(flag));
            if word & IS_SET != 0 {
                let share = ControlState::from_word(word).share();
                zone.change_control_state(rule, flag_index, flag, &|before| {
                    before.with_share(share)
                });
            }
        }
    }
}

/// What a flag was last set to, whether or not any rule named it then.
pub(crate) fn last_share(keys: &DeniedKeys, flag: u64) -> Option<Share> {
    ControlState::from_word(keys.total(flag)).share()
}

/// After a reload, gives each rule that has gained a flag the setting which that flag already had.
#[cfg(feature = "ngx-module")]
pub(crate) fn adopt_flags<M: Mem>(zone: &Zone<M>, rules: &[Names]) {
    let Some(keys) = zone.table.denied_keys() else {
        return;
    };
    for (rule, names) in rules.iter().enumerate() {
        for (flag_index, flag) in names.flags.into_iter().enumerate() {
            if let Some(share) = flag.and_then(|flag| last_share(keys, flag)) {
                zone.change_control_state(rule, flag_index, flag, &|before| {
                    // A setting that the flag already has stays.
                    before.with_share(before.share().or(Some(share)))
                });
            }
        }
    }
}

/// Applies a command to the control words of the rules that it concerns.
fn write<M: Mem>(zone: &Zone<M>, names: &[Names], command: ControlCommand) {
    for (rule, names) in names.iter().enumerate() {
        for (flag_index, flag) in names.flags.into_iter().enumerate() {
            // The reset generation is stored with the first flag only.
            let is_reset = matches!(command, ControlCommand::Reset { .. });
            if concerns(names.limiter, flag, command) && (flag_index == 0 || !is_reset) {
                zone.change_control_state(rule, flag_index, flag, &|before| {
                    applied(before, command)
                });
            }
        }
    }
}

/// The reset generations and flag settings of a configuration, by name.
#[derive(Default)]
pub(crate) struct Saved {
    /// The highest reset generation of each limiter, which several rules can share.
    generations: BTreeMap<u64, u32>,
    /// The setting of each flag; `None` if the flag has its default.
    shares: BTreeMap<u64, Option<Share>>,
}

impl Saved {
    pub(crate) fn read<M: Mem>(zones: &[(&Zone<M>, &[Names])]) -> Saved {
        let mut saved = Saved::default();
        for (zone, rules) in zones {
            for (rule, names) in rules.iter().enumerate() {
                let generation = saved.generations.entry(names.limiter).or_default();
                *generation = zone.reset_generation(rule).max(*generation);
                for (flag_index, flag) in names.flags.into_iter().enumerate() {
                    let share = zone.control_state(rule, flag_index, flag).share();
                    saved.shares.extend(flag.map(|flag| (flag, share)));
                }
            }
        }
        saved
    }

    pub(crate) fn write<M: Mem>(&self, zone: &Zone<M>, rules: &[Names]) {
        for (rule, names) in rules.iter().enumerate() {
            for (flag_index, flag) in names.flags.into_iter().enumerate() {
                // The reset generation is stored with the first flag only.
                let generation = if flag_index == 0 {
                    self.generations.get(&names.limiter)
                } else {
                    None
                };
                let share = flag.and_then(|flag| *self.shares.get(&flag)?);
                let state =
                    ControlState::default().with_generation(generation.copied().unwrap_or(0));
                zone.change_control_state(rule, flag_index, flag, &|_| state.with_share(share));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::zone::tests::small;
    use gabion_rule::Share;

    const fn named(limiter: u64, flags: [Option<u64>; 2]) -> Names {
        Names { limiter, flags }
    }

    const A: Names = named(10, [Some(1), None]);
    const B: Names = named(10, [None, Some(2)]);
    const C: Names = named(20, [Some(2), None]);

    fn off(flag: u64) -> ControlCommand {
        let share = Some(Share::OFF);
        ControlCommand::Flag { flag, share }
    }

    #[test]
    fn resets_and_flags_reach_their_rules_and_outlive_a_driver() {
        let zones = [
            (Arc::new(small(2)), vec![A, B]),
            (Arc::new(small(1)), vec![C]),
        ];
        let on_command = standing(zones.to_vec()).on_command.unwrap();
        on_command(ControlCommand::Reset {
            limiter: 10,
            generation: 7,
        });
        on_command(ControlCommand::Reset {
            limiter: 10,
            generation: 5,
        });
        on_command(off(2));
        let seen = |at: usize, rule: usize, flag_index, flag| {
            let zone = &zones[at].0;
            (
                zone.reset_generation(rule),
                zone.control_state(rule, flag_index, flag).share(),
            )
        };
        assert_eq!(seen(0, 0, 0, Some(1)), (7, None));
        assert_eq!(seen(0, 1, 0, None), (7, None));
        assert_eq!(seen(0, 1, 1, Some(2)), (7, Some(Share::OFF)));
        assert_eq!(seen(1, 0, 0, Some(2)), (0, Some(Share::OFF)));
        let kept = standing(zones.to_vec()).kept;
        assert_eq!(
            (kept.generation(10), kept.generation(20), kept.flags().len()),
            (7, 0, 0)
        );
        // After a reload gives the rule another flag, the old flag's setting does not apply.
        assert_eq!(seen(1, 0, 0, Some(3)), (0, None));
    }

    #[test]
    fn a_replacement_zone_inherits_resets_and_flags() {
        let old = (Arc::new(small(2)), vec![A, C]);
        apply(
            &old,
            ControlCommand::Reset {
                limiter: 10,
                generation: 7,
            },
        );
        apply(&old, off(2));
        let new = small(3);
        let names = [C, named(30, [Some(2), None]), B];
        let other = small(1);
        let alone = [named(40, [None, None])];
        Saved::read(&[(&old.0, &old.1), (&other, &alone)]).write(&new, &names);
        let seen = [0, 1, 2].map(|rule| {
            let share = |flag_index| {
                new.control_state(rule, flag_index, names[rule].flags[flag_index])
                    .share()
            };
            (
                new.reset_generation(rule),
                [0, 1].map(|flag_index| share(flag_index).is_some()),
            )
        });
        let expected = [(0, [true, false]), (0, [true, false]), (7, [false, true])];
        assert_eq!(seen, expected, "a flag is found wherever a rule named it");
    }
}
