//! Runs two channels over a network that loses, duplicates and reorders segments.

use proptest::prelude::*;

use super::*;

#[derive(Default)]
struct Side {
    channel: Channel,
    generation: u64,
    /// The messages that it has queued and received since its channel last opened.
    sent: u64,
    received: u64,
    closures: u64,
    inbox: Vec<Segment>,
}

#[derive(Default)]
struct Pair {
    sides: [Side; 2],
    now: Monotonic,
}

impl Pair {
    fn new() -> Pair {
        let mut pair = Pair::default();
        for side in &mut pair.sides {
            side.channel = Channel::new(0, &mut side.generation);
        }
        pair
    }

    /// Each message names both generations and its position, which the receiver checks.
    fn label(from: u64, to: u64, position: u64) -> Message {
        Message::Full(from << 48 | to << 32 | position)
    }

    fn run<T>(&mut self, at: usize, step: impl FnOnce(&mut Channel, &mut Env<'_>) -> T) -> T {
        let side = &mut self.sides[at];
        let mut events = VecDeque::new();
        let mut env = Env {
            now: self.now,
            round_trip_ns: MS,
            generation: &mut side.generation,
            events: &mut events,
        };
        let result = step(&mut side.channel, &mut env);
        let own = side.channel.generation;
        let theirs = side.channel.theirs;
        for event in events {
            match event {
                Event::Opened(_) => {
                    side.sent = 0;
                    side.received = 0;
                }
                Event::Closed(_) => side.closures += 1,
                Event::Message(_, message) => {
                    assert_eq!(message, Self::label(theirs, own, side.received));
                    side.received += 1;
                }
            }
        }
        result
    }

    fn push(&mut self, at: usize, messages: u64) {
        let side = &mut self.sides[at];
        for _ in (0..messages)
            .filter(|_| side.channel.theirs != 0)
            .collect::<Vec<_>>()
        {
            let label = Self::label(side.channel.generation, side.channel.theirs, side.sent);
            side.channel.push(label, self.now);
            side.sent += 1;
        }
    }

    fn transmit(&mut self, at: usize) {
        while let Some(segment) = self.run(at, |channel, env| channel.transmit(100, env)) {
            self.sides[1 - at].inbox.push(segment);
        }
    }

    /// Runs a healthy network for this many milliseconds.
    fn heal(&mut self, ms: u64) {
        for at in (0..2 * ms).map(|step| usize::from(step % 2 == 1)) {
            self.now += MS / 2;
            for segment in std::mem::take(&mut self.sides[at].inbox) {
                self.run(at, |channel, env| channel.receive(segment, env));
            }
            self.transmit(at);
        }
    }
}

proptest! {
    #[test]
    fn messages_arrive_once_in_order_and_only_in_their_generation(
        steps in prop::collection::vec((0..7u8, 0..2usize, 0..700u64), 0..200),
    ) {
        let mut pair = Pair::new();
        for (action, at, n) in steps {
            let inbox = &mut pair.sides[at].inbox;
            let pick = usize::try_from(n).unwrap() % inbox.len().max(1);
            match (action, inbox.get(pick).cloned()) {
                (0, _) => pair.push(at, if n > 690 { n } else { n % 20 }),
                (1, _) => pair.now += n * MS / 7,
                (2, Some(_)) => _ = inbox.swap_remove(pick),
                (3 | 4, Some(segment)) => pair.run(at, |c, env| c.receive(segment, env)),
                _ => pair.transmit(at),
            }
        }
        pair.heal(600);
        let [a, b] = &pair.sides;
        prop_assert_eq!((a.sent, b.sent), (b.received, a.received));
        prop_assert_eq!([a.channel.due_at(), b.channel.due_at()], [Monotonic::MAX; 2]);
    }
}

#[test]
fn a_peer_is_given_up_after_a_quarter_second_and_taken_back_when_it_answers() {
    let mut pair = Pair::new();
    pair.heal(10);
    pair.push(0, 1);
    let began_at = pair.now;
    while pair.sides[0].channel.is_open() {
        pair.now = pair.now.max(pair.sides[0].channel.due_at());
        pair.transmit(0);
    }
    assert!((SILENT_NS..SILENT_NS + 40 * MS).contains(&(pair.now - began_at)));
    assert!(pair.sides[0].channel.is_silent);
    pair.heal(10);
    let state = |side: &Side| {
        (
            side.channel.is_open(),
            side.channel.is_silent,
            side.closures,
        )
    };
    assert_eq!(pair.sides.each_ref().map(state), [(true, false, 1); 2]);
}
