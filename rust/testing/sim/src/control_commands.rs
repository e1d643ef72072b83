//! Simulated control commands (resets and flag changes), and the `orders` checker.
//!
//! Once faults end, all members must have the same reset generations and flags, including every
//! command given at a member that is still running.

use gabion_rule::Share;
use gabion_wire::{FlagEntry, FrameWriter, GenerationEntry, MAX_FRAME_BYTES, Section, decode};
use serde::{Deserialize, Serialize};

use crate::config::Plant;
use crate::member::Member;
use crate::truth::Life;
use crate::world::World;

/// A control command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ControlCommand {
    /// Resets a limiter.
    Raise {
        /// At which member.
        member: usize,
        /// The limiter's name hash.
        limiter: u64,
    },
    /// Sets a flag.
    Set {
        /// At which member.
        member: usize,
        /// The flag's name hash.
        flag: u64,
        /// Its value in percent; `None` restores the default.
        percent: Option<u8>,
    },
}

/// The result of a command, and the incarnation that accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AcceptedCommand {
    life: Life,
    what: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value {
    Generation(GenerationEntry),
    Flag(FlagEntry),
}

impl World {
    /// Executes a control command now, unless the member's driver is not running.
    pub fn execute(&mut self, command: ControlCommand) {
        let (ControlCommand::Raise { member, .. } | ControlCommand::Set { member, .. }) = command;
        if !self.members[member].driving(self.now_ns) {
            return;
        }
        let now = self.members[member].now(self.now_ns);
        let state = &mut self.members[member];
        let what = match command {
            ControlCommand::Raise { limiter, .. } => {
                let Ok(generation) = state.node.raise_generation(limiter, now) else {
                    return;
                };
                Some(Value::Generation(GenerationEntry {
                    limiter,
                    generation,
                }))
            }
            ControlCommand::Set { flag, percent, .. } => {
                let share = percent.and_then(Share::percent);
                if state.node.set_flag(flag, share, now).is_err() {
                    return;
                }
                let set = state.node.flags().find(|entry| entry.flag == flag);
                set.map(Value::Flag)
            }
        };
        let life = state.life;
        self.commands
            .extend(what.map(|what| AcceptedCommand { life, what }));
        self.wake(member, self.now_ns);
    }

    /// `orders`: all members agree, and no command given at a running member is lost.
    pub(crate) fn compare_commands(&mut self) {
        let view = |member: &Member| {
            let generations: Vec<GenerationEntry> = member.node.generations().collect();
            let flags: Vec<FlagEntry> = member.node.flags().collect();
            (generations, flags)
        };
        let there: Vec<&Member> = self.members.iter().filter(|m| !m.gone).collect();
        let views: Vec<_> = there.iter().map(|member| view(member)).collect();
        let Some(first) = views.first() else { return };
        self.report.views_compared += u64::try_from(views.len()).unwrap_or(0);
        let lives: Vec<Life> = there.iter().map(|member| member.life).collect();
        if let Some(other) = views.iter().position(|view| view != first) {
            let (one, other_index) = (there[0].index, there[other].index);
            let detail = format!("member {one} has {first:?}, this one {:?}", views[other]);
            return self.violate("orders", other_index, detail);
        }
        let lost = |commands: &&AcceptedCommand| {
            lives.contains(&commands.life)
                && match commands.what {
                    Value::Generation(generation) => {
                        let mut all = first.0.iter();
                        !all.any(|held| {
                            held.limiter == generation.limiter
                                && held.generation >= generation.generation
                        })
                    }
                    Value::Flag(flag) => {
                        let rank = |entry: &FlagEntry| (entry.version, entry.node, entry.percent);
                        let mut all = first.1.iter();
                        !all.any(|held| held.flag == flag.flag && rank(held) >= rank(&flag))
                    }
                }
        };
        if let Some(lost) = self.commands.iter().find(lost) {
            let detail = format!("{lost:?} was accepted, but is missing from: {first:?}");
            self.violate("orders", 0, detail);
        }
    }

    /// With [`Plant::DeafToCommands`], strips resets and flags from frames to member 1.
    pub(crate) fn strip_commands(&self, to: usize, bytes: &mut Vec<u8>) {
        if self.config.plant != Plant::DeafToCommands || to != 1 {
            return;
        }
        let Ok(frame) = decode(bytes) else { return };
        let mut buffer = [0u8; MAX_FRAME_BYTES];
        let Ok(mut writer) = FrameWriter::new(&mut buffer, &frame.header, None) else {
            return;
        };
        for section in frame.sections() {
            if !matches!(section, Section::Generations(_) | Section::Flags(_)) {
                let _ = writer.copy(&section); // a subset of a frame always fits
            }
        }
        let length = writer.finish();
        *bytes = buffer[..length].to_vec();
    }
}
