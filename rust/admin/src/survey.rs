//! The adapters' side of a survey, in which a member asks its peers for their busiest keys.
//!
//! Each member samples only its own requests, so a list of the cluster's busiest keys needs the
//! peers. [`reporter`] gives the driver this member's answer: the keys that each rule has had since
//! its last reset, with encrypted texts, and none of a rule that is not replicated (spec: srv-2).
//! In nginx only one worker runs gossip, so [`encode`] and [`decode`] carry the result to the
//! worker that serves the page.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use gabion_driver::{Gap, Reporter};
pub use gabion_driver::{Responder, Survey};
use gabion_observe::sampling::Samples;
use gabion_observe::seal::seal;
use gabion_rule::KeyHasher;
use gabion_rule::secret::UNSENT;
pub use gabion_wire::Question;
use gabion_wire::{BusyKey, Parcel, Surveying};
use serde_json::{Value, json};

use crate::instance::Instance;
use crate::reply::Coverage;

/// The reasons for which a peer's answer can be missing. [`encode`] writes their positions.
const GAPS: [Gap; 4] = [
    Gap::NoAnswer,
    Gap::EarlierRelease,
    Gap::NoSamples,
    Gap::OtherSecret,
];

/// What the peers are asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    /// Which of their busiest keys are wanted.
    pub question: Question,
    /// A further, encrypted question, such as a search of their history; empty for none.
    pub inquiry: Vec<u8>,
}

/// The callback with which the driver answers a peer's survey; `None` unless keys are sampled.
/// `private` has the short counter identities of the rules that peers must not learn of.
pub fn reporter(
    samples: &Samples,
    hasher: &KeyHasher,
    private: BTreeSet<u64>,
) -> Option<Arc<Reporter>> {
    let sketches = samples.keys.as_ref()?.share();
    let hasher = hasher.clone();
    Some(Arc::new(Box::new(move |question| {
        let busiest = sketches.busiest(question, &private, gabion_driver::monotonic_now());
        let keys = busiest.into_iter().map(|busy| BusyKey {
            counters: busy.counters,
            generation: busy.generation,
            key: busy.used.key,
            hits: busy.used.hits,
            hits_error: busy.used.hits_error,
            limit: busy.used.limit,
            // A text that may be a credential is withheld if the secret is public. spec: ban-11
            sealed: seal(&hasher, busy.used.key, &busy.used.text)
                .filter(|sealed| !sealed.starts_with(UNSENT))
                .map_or_else(Vec::new, |sealed| sealed.to_vec()),
        });
        keys.collect()
    })))
}

/// Stands in for a survey that could not be taken, because gossip is busy or restarting.
pub fn unanswered(instance: &dyn Instance) -> Survey {
    let peers = instance.summary().gossip.peers;
    let peers = peers.iter().filter_map(|peer| peer.address.parse().ok());
    let gaps = Vec::from_iter(peers.map(|addr| (addr, Gap::NoAnswer)));
    Survey {
        peers: gaps.len(),
        replies: gaps.iter().map(|(addr, gap)| (*addr, Err(*gap))).collect(),
        gaps,
        ..Survey::default()
    }
}

/// A survey as text for another process. The least busy keys are left out to fit `bytes_max`,
/// and then the longest replies.
///
/// The text is a JSON array of the gaps, `lacking`, the keys in their wire format, and the replies.
/// It exceeds `bytes_max` only if nothing more can be left out.
pub fn encode(mut survey: Survey, bytes_max: usize) -> String {
    loop {
        // The wire format splits keys into parts of one datagram each. `decode` ignores the 0,
        // which stands for the number of the survey.
        let parts = Surveying::parts(survey.keys.clone()).into_iter();
        let bytes = Vec::from_iter(parts.flat_map(|part| Parcel::Survey(0, part).encode()));
        let keys = BASE64_STANDARD.encode(bytes);
        let replies = survey.replies.iter().map(|(addr, reply)| match reply {
            Ok(bytes) => json!([addr, BASE64_STANDARD.encode(bytes)]),
            Err(gap) => json!([addr, GAPS.iter().position(|known| known == gap)]),
        });
        let replies = Vec::from_iter(replies);
        let text = json!([coverage(&survey), survey.lacking, keys, replies]).to_string();
        if text.len() <= bytes_max {
            return text;
        }
        if !survey.keys.is_empty() {
            // The keys are sorted busiest first.
            survey.keys.truncate(survey.keys.len() / 2);
            continue;
        }
        let replies = survey.replies.iter_mut().map(|(_, reply)| reply);
        match replies.max_by_key(|reply| reply.as_ref().ok().map(Vec::len)) {
            Some(longest @ Ok(_)) => *longest = Err(Gap::NoAnswer),
            _ => return text,
        }
    }
}

/// The inverse of [`encode`].
pub fn decode(text: &str) -> Option<Survey> {
    let (coverage, lacking, keys, replies): (Coverage, _, String, Vec<(_, Value)>) =
        serde_json::from_str(text).ok()?;
    let mut survey = Survey {
        // The count includes this member.
        peers: usize::try_from(coverage.count.checked_sub(1)?).ok()?,
        lacking,
        ..Survey::default()
    };
    let peers = [
        coverage.no_answer,
        coverage.earlier_release,
        coverage.no_samples,
        coverage.other_secret,
    ];
    for (gap, peers) in GAPS.into_iter().zip(peers) {
        for addr in peers {
            survey.gaps.push((addr.parse().ok()?, gap));
        }
    }
    for (addr, reply) in replies {
        let reply = match reply.as_str() {
            Some(text) => Ok(BASE64_STANDARD.decode(text).ok()?),
            None => Err(GAPS.get(usize::try_from(reply.as_u64()?).ok()?).copied()?),
        };
        survey.replies.push((addr, reply));
    }
    for parcel in Parcel::decode_all(&BASE64_STANDARD.decode(keys).ok()?).ok()? {
        if let Parcel::Survey(_, Surveying::Keys { keys, .. }) = parcel {
            survey.keys.extend(keys);
        }
    }
    Some(survey)
}

/// The number of members, and the peers whose keys are missing from a survey, by reason.
pub(crate) fn coverage(survey: &Survey) -> Coverage {
    Coverage {
        count: survey.peers as u64 + 1,
        no_answer: peers_with(survey, Gap::NoAnswer),
        earlier_release: peers_with(survey, Gap::EarlierRelease),
        no_samples: peers_with(survey, Gap::NoSamples),
        other_secret: peers_with(survey, Gap::OtherSecret),
    }
}

/// The addresses of the peers whose keys are missing for this reason.
pub(crate) fn peers_with(survey: &Survey, gap: Gap) -> Vec<String> {
    let peers = survey.gaps.iter().filter(|(_, reason)| *reason == gap);
    peers.map(|(address, _)| address.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use gabion_rule::{CounterIdentity, Key};

    use super::*;
    use gabion_observe::sampling::KeySample;
    use gabion_observe::sampling::text::Text;
    use gabion_observe::seal::unseal;

    fn identity(rule: u8) -> CounterIdentity {
        CounterIdentity([rule; 16])
    }

    /// Key `n` of each rule has `n` times the rule's number of hits.
    fn samples(rules: u8, text: impl Fn(u64) -> String) -> Samples {
        let samples = Samples::private(1, true, true);
        for (rule, n) in (1..=rules).flat_map(|rule| (1..=5).map(move |n| (rule, n))) {
            let sample = KeySample {
                identity: &identity(rule),
                key: Key::new(n, n),
                generation: 0,
                hits: n * u64::from(rule),
                limit: 9,
                over: false,
                weight: 1,
            };
            let keys = samples.keys.as_ref().unwrap();
            let text = || Text::from(&text(n)).unwrap();
            keys.record(&sample, gabion_driver::monotonic_now(), text);
        }
        samples
    }

    #[test]
    fn an_answer_has_the_busiest_keys_but_no_private_rule_and_no_credential() {
        let hasher = KeyHasher::derived_from_cluster("gabion");
        let samples = samples(4, |n| {
            format!("{}={n}", ["user", "api_key"][usize::from(n == 4)])
        });
        let report = reporter(&samples, &hasher, [identity(4).short()].into()).unwrap();
        let ask = |rule: Option<u8>, per_rule, most| {
            let question = Question {
                counters: rule.map(|rule| identity(rule).short()),
                per_rule,
                most,
            };
            let shown = |busy: BusyKey| (busy.hits, unseal(&hasher, busy.key, &busy.sealed));
            Vec::from_iter(report(&question).into_iter().map(shown))
        };
        let five = || Some("user=5".to_owned());
        let expected = [
            (15, five()),
            (12, None),
            (10, five()),
            (8, None),
            (5, five()),
        ];
        assert_eq!(ask(None, 2, 5), expected);
        assert_eq!(ask(Some(1), 1, 255), [(5, five())]);
        assert_eq!(ask(Some(4), 20, 255), []);
    }

    #[test]
    fn a_survey_crosses_processes_whole_or_without_its_least_busy_keys() {
        let hasher = KeyHasher::new([1; 16]);
        let report = reporter(&samples(60, |_| "k".repeat(120)), &hasher, [].into()).unwrap();
        let survey = Survey {
            keys: report(&Question {
                counters: None,
                per_rule: 5,
                most: 255,
            }),
            peers: 3,
            gaps: vec![("[::1]:9".parse().unwrap(), Gap::EarlierRelease)],
            lacking: vec![("[::1]:9".parse().unwrap(), u64::MAX)],
            replies: vec![
                ("[::1]:8".parse().unwrap(), Ok(vec![1, 2])),
                ("[::1]:9".parse().unwrap(), Err(Gap::EarlierRelease)),
            ],
        };
        assert_eq!(survey.keys.len(), 255);
        assert_eq!(decode(&encode(survey.clone(), 65_000)).unwrap(), survey);
        let text = encode(survey.clone(), 20_000);
        assert!(text.len() <= 20_000);
        assert_eq!(decode(&text).unwrap().keys, survey.keys[..63]);
    }
}
