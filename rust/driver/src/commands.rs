//! Carries an operator's resets and flag changes to the node, and reports each change to the
//! adapter, whether it was made on this member or on a peer.
//!
//! A command applies on this member before its caller gets the answer. Reset generations and flags
//! survive a restart of the loop.

use std::fmt;

use gabion_node::{Node, Now, Renumbering};
use gabion_rule::{ControlCommand, Key, RuleIdx, Share};
use gabion_wire::{FlagEntry, GenerationEntry};
use thiserror::Error;
use tokio::sync::oneshot;

use crate::limits::{COMMANDS_PER_TURN, COMMANDS_WAITING};
use crate::survey::{Caller, Surveyor};

/// Why a control command failed. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The protocol refused it.
    #[error(transparent)]
    Refused(#[from] gabion_node::ControlError),
    /// Gossip is not running or restarted during the call, or too many key resets are waiting.
    #[error("gossip is not running, so nothing was changed; try again")]
    NotRunning,
}

/// A member's reset generations and flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registers {
    generations: Vec<GenerationEntry>,
    flags: Vec<FlagEntry>,
}

impl Registers {
    /// Builds them from saved entries. Of two entries with the same name, the newer one applies.
    pub fn new(
        generations: impl IntoIterator<Item = GenerationEntry>,
        flags: impl IntoIterator<Item = FlagEntry>,
    ) -> Registers {
        let mut registers = Registers {
            // Reset generation 0 is the default, and needs no entry.
            generations: generations
                .into_iter()
                .filter(|entry| entry.generation > 0)
                .collect(),
            flags: flags.into_iter().collect(),
        };
        registers
            .generations
            .sort_by_key(|entry| (entry.limiter, entry.generation));
        registers
            .flags
            .sort_by_key(|entry| (entry.flag, entry.version));
        registers
    }

    fn of(node: &Node) -> Registers {
        Registers::new(node.generations(), node.flags())
    }

    /// The reset generation of a limiter (`gabion_rule::limiter_name`); 0 before its first reset.
    pub fn generation(&self, limiter: u64) -> u32 {
        // Entries are sorted by name and then from old to new, so the last of a name applies.
        let end = self
            .generations
            .partition_point(|entry| entry.limiter <= limiter);
        let last = end.checked_sub(1).and_then(|at| self.generations.get(at));
        last.filter(|entry| entry.limiter == limiter)
            .map_or(0, |entry| entry.generation)
    }

    /// The percentage of keys for which a flag (`gabion_rule::flag_name`) is on; `None` if it has
    /// its default.
    pub fn flag(&self, flag: u64) -> Option<Share> {
        let end = self.flags.partition_point(|entry| entry.flag <= flag);
        let last = end.checked_sub(1).and_then(|at| self.flags.get(at));
        last.filter(|entry| entry.flag == flag)?
            .percent
            .and_then(Share::percent)
    }

    /// All reset generations, sorted by name.
    pub fn generations(&self) -> &[GenerationEntry] {
        &self.generations
    }

    /// All flags that were set, sorted by name.
    pub fn flags(&self) -> &[FlagEntry] {
        &self.flags
    }
}

/// The control commands that a driver starts with, and the callback for changes.
#[derive(Default)]
pub struct ControlConfig {
    /// The reset generations and flags that nginx has kept in shared memory, or that the previous
    /// driver had.
    pub kept: Registers,
    /// Called on the gossip thread for each entry at the start, and for each change. Must not
    /// block.
    pub on_command: Option<Box<dyn Fn(ControlCommand) + Send>>,
}

impl fmt::Debug for ControlConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlConfig")
            .field("kept", &self.kept)
            .finish_non_exhaustive()
    }
}

/// A request to reset keys.
pub(crate) struct Reset {
    pub(crate) keys: Vec<(RuleIdx, Key)>,
    pub(crate) answer: oneshot::Sender<Result<(), ControlError>>,
}

/// A request from a handle to the loop.
pub(crate) enum Command {
    Reset(Reset),
    /// A question for all peers, such as their busiest keys. It only shares the channel.
    Survey(Caller),
    /// Raises a limiter's reset generation, and answers with the new reset generation.
    Raise {
        limiter: u64,
        answer: oneshot::Sender<Result<u32, ControlError>>,
    },
    /// Sets a flag, or restores its default with `None`.
    Set {
        flag: u64,
        share: Option<Share>,
        answer: oneshot::Sender<Result<(), ControlError>>,
    },
}

/// The loop's end of the command channel.
pub(crate) struct CommandQueue {
    commands: tokio::sync::mpsc::Receiver<Command>,
    /// A command that `wait` has received, and that `serve` has yet to execute.
    next: Option<Command>,
    /// Key resets that wait until a starting member has its peers' counts. A reset forgives only
    /// the hits that this member knows, so an early one would leave the others counting.
    resets: Vec<Reset>,
    /// Runs the surveys. The loop drives it separately.
    pub(crate) surveyor: Surveyor,
}

impl CommandQueue {
    pub(crate) fn new(commands: tokio::sync::mpsc::Receiver<Command>) -> CommandQueue {
        CommandQueue {
            commands,
            next: None,
            resets: Vec::new(),
            surveyor: Surveyor::default(),
        }
    }

    /// Waits for a command. Never resolves once the channel is closed.
    pub(crate) async fn wait(&mut self) {
        if self.next.is_none() {
            match self.commands.recv().await {
                Some(command) => self.next = Some(command),
                None => std::future::pending().await,
            }
        }
    }

    /// Takes the queued key resets, once the node knows the counts that they must clear.
    pub(crate) fn take_resets(&mut self, knows_counts: impl FnOnce() -> bool) -> Vec<Reset> {
        if self.resets.is_empty() || !knows_counts() {
            return Vec::new();
        }
        std::mem::take(&mut self.resets)
    }

    /// Updates the rule indexes in queued key resets after a reload, and drops the keys of removed
    /// rules.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering) {
        for reset in &mut self.resets {
            reset.keys.retain_mut(|(rule, _)| renumbering.apply(rule));
        }
    }

    /// Executes waiting commands. Calls `publish` after each change, before answering. Surveys are
    /// only queued, as are key resets, for [`CommandQueue::take_resets`].
    pub(crate) fn serve(&mut self, node: &mut Node, now: Now, publish: &mut dyn FnMut(&Node)) {
        for _ in 0..COMMANDS_PER_TURN {
            let next = self.next.take();
            let Some(command) = next.or_else(|| self.commands.try_recv().ok()) else {
                return;
            };
            // A command takes effect even if its caller has gone.
            match command {
                Command::Reset(reset) if self.resets.len() < COMMANDS_WAITING => {
                    self.resets.push(reset)
                }
                Command::Reset(reset) => {
                    let _ = reset.answer.send(Err(ControlError::NotRunning));
                }
                Command::Survey(caller) => self.surveyor.add(caller),
                Command::Raise { limiter, answer } => {
                    let raised = node
                        .raise_generation(limiter, now)
                        .map_err(ControlError::from);
                    publish(node);
                    let _ = answer.send(raised);
                }
                Command::Set {
                    flag,
                    share,
                    answer,
                } => {
                    let set = node.set_flag(flag, share, now).map_err(ControlError::from);
                    publish(node);
                    let _ = answer.send(set);
                }
            }
        }
    }
}

/// The position in the node's command log up to which the adapter was notified. Every change takes
/// the next position, and `Node::control_head` is the latest.
pub(crate) struct CommandCursor {
    position: u64,
}

impl CommandCursor {
    /// Loads `known` into a new node. The adapter is then notified of every entry again.
    pub(crate) fn start(node: &mut Node, known: &Registers) -> CommandCursor {
        node.remember(known.generations(), known.flags());
        CommandCursor { position: 0 }
    }

    /// Passes each change to `on_command`. Returns the new registers if anything changed.
    pub(crate) fn publish(
        &mut self,
        node: &Node,
        on_command: Option<&(dyn Fn(ControlCommand) + Send)>,
    ) -> Option<Registers> {
        if node.control_head() == self.position {
            return None;
        }
        if let Some(on_command) = on_command {
            node.control_since(self.position).for_each(on_command);
        }
        self.position = node.control_head();
        Some(Registers::of(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registers_are_found_by_name() {
        let generation = |limiter, generation| GenerationEntry {
            limiter,
            generation,
        };
        let flag = |flag, version, percent| FlagEntry {
            flag,
            version,
            node: 1,
            percent,
        };
        let flags = [flag(9, 2, Some(0)), flag(9, 1, None), flag(3, 1, None)];
        let known = Registers::new(
            [
                generation(7, 3),
                generation(2, 9),
                generation(7, 5),
                generation(8, 0),
            ],
            flags,
        );
        assert_eq!(
            [2, 7, 8, 1, 99].map(|name| known.generation(name)),
            [9, 5, 0, 0, 0]
        );
        assert_eq!(known.flag(9), Some(Share::OFF));
        assert_eq!([3, 1, 99].map(|name| known.flag(name)), [None; 3]);
        assert_eq!(Registers::default().generation(1), 0);
    }
}
