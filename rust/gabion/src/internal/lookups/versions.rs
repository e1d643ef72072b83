//! Notices that a lookup has changed without any member having had both versions, so that nobody
//! knows which keys have left it. spec: use-11

use gabion_rule::attributes::Attribute;
use gabion_rule::internal::lists::{entries_of, former_of, list_of, Departures};
use gabion_rule::{flag_name, Key};

use super::former::Tracked;
use super::pairs::{pair_of, Pairs, VERSIONS};
use super::sharing::SAME_DEPARTURE_S;
use super::unix_ms;

/// The second number in the register of a version that a starting member did not have.
const UNSEEN: u64 = 0;
const COMPARED: u64 = 1;
/// Below these bits, a sequence number counts changes. Above them is its inverted start.
const CHANGE_BITS: u32 = 20;
const REMINDER_S: u64 = SAME_DEPARTURE_S + 1;

/// The digests of the versions that this member has had.
#[derive(PartialEq, Eq)]
struct Digests {
    present: u64,
    /// Those whose departures it has recorded.
    compared: Vec<u64>,
}

pub(super) struct Versions {
    attribute: Attribute,
    /// The digest of entries that are written in the policy.
    inline: Option<u64>,
    /// What it had at the last exchange.
    exchanged: Option<Digests>,
    /// The start of the sequence that it took part in then.
    sequence: Option<u64>,
    /// While the latest version is another, when it next says that its own is still in use.
    reminder_s: Option<u64>,
}

impl Versions {
    pub(super) fn of(attribute: &Attribute) -> Self {
        Versions {
            attribute: attribute.clone(),
            inline: match list_of(attribute) {
                Some(_) => None,
                None => entries_of(attribute).map(|entries| entries.digest()),
            },
            exchanged: None,
            sequence: None,
            reminder_s: None,
        }
    }

    /// `None` without a whole list.
    fn digests(&self) -> Option<Digests> {
        let mut compared = former_of(&self.attribute)?.compared();
        let present = match list_of(&self.attribute) {
            Some(list) => {
                compared.extend(&list.status().earlier);
                list.snapshot().filter(|own| !own.is_partial())?.digest()
            }
            None => self.inline?,
        };
        compared.retain(|digest| *digest != present);
        Some(Digests { present, compared })
    }

    fn must_remind(&self, now_s: u64) -> bool {
        self.reminder_s.is_some_and(|due_s| due_s <= now_s)
    }

    pub(super) fn is_due(&self, now_s: u64) -> bool {
        self.must_remind(now_s) || self.digests() != self.exchanged
    }

    /// An entry that other members have dropped is counted here until this one drops it too, which
    /// may be by a restart. So its departure moves to the present.
    fn postpone_departures(&self, tracked: &Tracked, now_s: u64) {
        let Some(entries) = entries_of(&self.attribute) else {
            return;
        };
        let mut kept = Departures::new();
        for departure in tracked.former.all().keys() {
            if entries.get(&departure.key) == Some(&departure.value) {
                kept.insert(departure.clone(), now_s);
            }
        }
        tracked.merge(&kept);
    }

    /// Returns when an unseen change was last noticed: 0 for never, `None` without a whole list.
    pub(super) fn exchange(&mut self, pairs: &mut Pairs<'_>, tracked: &Tracked) -> Option<u64> {
        let (kept_s, now_s) = (tracked.kept_s, pairs.now_s);
        let own = self.digests()?;
        let name = flag_name(&self.attribute.name);
        let latest_id = Key::new(!name, name);
        // The oldest sequence wins, so a member that has yet to hear its peers overwrites nothing.
        let first = (!unix_ms() << CHANGE_BITS, own.present);
        let (mut number, mut latest) = pairs.get(latest_id).unwrap_or(first);
        let is_joining = self.sequence != Some(number >> CHANGE_BITS);
        let had = self.exchanged.as_ref().map(|before| before.present);
        let is_ahead = self.must_remind(now_s) && own.compared.contains(&latest);
        if latest != own.present && (is_joining || is_ahead || had != Some(own.present)) {
            if is_joining && !own.compared.contains(&latest) {
                pairs.raise(kept_s, VERSIONS, Key::new(name, latest), (now_s, UNSEEN));
            }
            (number, latest) = (number.saturating_add(1), own.present);
        }
        pairs.raise(kept_s, VERSIONS, latest_id, (number, latest));
        for &digest in &own.compared {
            let id = Key::new(name, digest);
            if let Some((noticed_s, UNSEEN)) = pairs.get(id) {
                pairs.raise(kept_s, VERSIONS, id, (noticed_s, COMPARED));
            }
        }
        let present_id = Key::new(name, own.present);
        if latest == own.present {
            self.reminder_s = None;
        } else if self.must_remind(now_s) {
            self.postpone_departures(tracked, now_s);
            if let Some((_, UNSEEN)) = pairs.get(present_id) {
                pairs.raise(kept_s, VERSIONS, present_id, (now_s, UNSEEN));
            }
            self.reminder_s = Some(now_s + REMINDER_S);
        } else {
            self.reminder_s.get_or_insert(now_s + REMINDER_S);
        }
        self.sequence = Some(number >> CHANGE_BITS);
        self.exchanged = Some(own);
        let mut unseen_s = 0;
        for register in pairs.node.former_keys() {
            if register.id.a == present_id.a && register.id != present_id {
                if let Some((noticed_s, UNSEEN)) = pair_of(register) {
                    unseen_s = unseen_s.max(noticed_s);
                }
            }
        }
        Some(unseen_s)
    }
}
