//! Surveys between members whose network is a list of messages.

use gabion_rule::Monotonic;

use super::*;

const ALL: Question = Question {
    counters: None,
    per_rule: 128,
    most: 255,
};

#[derive(Default)]
struct Carrier {
    peers: Vec<(SocketAddr, Respondent)>,
    sent: Vec<(u64, u64, Surveying)>,
    arrivals: VecDeque<SurveyArrival>,
}

impl CarriesSurveys for Carrier {
    fn respondents(&self) -> Vec<(SocketAddr, Respondent)> {
        self.peers.clone()
    }

    fn lacking(&self) -> Vec<(SocketAddr, u64)> {
        Vec::new()
    }

    fn send_survey(&mut self, member: u64, token: u64, message: Surveying) {
        self.sent.push((member, token, message));
    }

    fn next_survey_arrival(&mut self) -> Option<SurveyArrival> {
        self.arrivals.pop_front()
    }
}

fn addr(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn busy(n: u64, hits: u64) -> BusyKey {
    BusyKey {
        counters: 1,
        generation: 0,
        key: Key::new(n, n),
        hits,
        hits_error: 1,
        limit: 9,
        sealed: vec![0; 100],
    }
}

/// Member 0 asks; member `n` has the keys `held[n]`. Returns the result and when it came.
fn run(
    peers: &[Respondent],
    held: &[Option<Vec<BusyKey>>],
    mut is_lost: impl FnMut(u64) -> bool,
) -> (Survey, u64) {
    let mut members = Vec::from_iter(held.iter().map(|_| <(Surveyor, Carrier)>::default()));
    members[0].1.peers = (1..).map(addr).zip(peers.iter().copied()).collect();
    let (answer, mut answered) = oneshot::channel();
    let question = ALL;
    members[0].0.add(Caller {
        question,
        inquiry: Vec::new(),
        answer,
    });
    for now_ns in (0..1_000).map(|ms| ms * MS_NS) {
        for (at, from) in (0..members.len()).zip(0..) {
            let (surveyor, carrier) = &mut members[at];
            surveyor.turn(carrier, |_| held[at].clone(), Monotonic::from_nanos(now_ns));
            for (to, token, message) in std::mem::take(&mut carrier.sent) {
                let arrivals = &mut members[usize::try_from(to).unwrap()].1.arrivals;
                arrivals.extend((!is_lost(from)).then_some(SurveyArrival {
                    from,
                    token,
                    message,
                }));
            }
        }
        if let Ok(survey) = answered.try_recv() {
            assert_eq!(members[0].0.deadline(), None);
            return (survey, now_ns);
        }
    }
    panic!("the survey never ended");
}

#[test]
fn hits_are_summed_and_lost_parts_are_asked_for_again() {
    let first = Vec::from_iter((0..100).map(|n| busy(n, 1_000 - n)));
    let second = Vec::from_iter((99..150).map(|n| busy(n, 500)));
    let peers = [Respondent::Member(1), Respondent::Member(2)];
    let mut count = 0;
    let is_lost = |_| {
        count += 1;
        count % 3 == 0 && count < 24
    };
    let (survey, took_ns) = run(&peers, &[None, Some(first), Some(second)], is_lost);
    assert!((REPEAT_NS..TIMEOUT_NS).contains(&took_ns), "{took_ns}");
    assert_eq!((survey.peers, &*survey.gaps), (2, &[][..]));
    let hits = Vec::from_iter(survey.keys.iter().map(|busy| busy.hits));
    let expected = [901 + 500].into_iter().chain((902..=1_000).rev());
    assert_eq!(hits, Vec::from_iter(expected.chain([500; 50])));
    assert_eq!(survey.keys[0].hits_error, 2);
}

#[test]
fn each_peer_without_an_answer_is_named_with_the_reason() {
    let peers = [
        Respondent::Member(1),
        Respondent::Member(2),
        Respondent::Member(3),
        Respondent::Down,
        Respondent::Outdated,
        Respondent::OtherSecret,
    ];
    let held = [None, Some(vec![busy(1, 5)]), None, Some(vec![busy(2, 5)])];
    let (survey, took_ns) = run(&peers, &held, |from| from == 3);
    assert_eq!(took_ns, TIMEOUT_NS);
    assert_eq!((survey.peers, &*survey.keys), (6, &[busy(1, 5)][..]));
    let gaps = [
        Gap::NoSamples,
        Gap::NoAnswer,
        Gap::NoAnswer,
        Gap::EarlierRelease,
        Gap::OtherSecret,
    ];
    assert_eq!(survey.gaps, Vec::from_iter((2..).map(addr).zip(gaps)));
}

#[test]
fn floods_of_callers_and_of_questions_cause_few_messages() {
    let mut surveyor = Surveyor::default();
    let mut carrier = Carrier::default();
    carrier.peers.push((addr(1), Respondent::Member(1)));
    let mut questions = 0;
    let mut answers = 0;
    for now_ns in (0..1_000).map(|ms| ms * MS_NS) {
        let (answer, _) = oneshot::channel();
        let question = ALL;
        surveyor.add(Caller {
            question,
            inquiry: Vec::new(),
            answer,
        });
        let arrival = |token, message| SurveyArrival {
            from: 1,
            token,
            message,
        };
        (carrier.arrivals).push_back(arrival(u64::MAX, Surveying::Question(ALL)));
        surveyor.turn(&mut carrier, |_| None, Monotonic::from_nanos(now_ns));
        for (_, token, message) in std::mem::take(&mut carrier.sent) {
            if message == Surveying::Untracked {
                answers += 1;
            } else {
                questions += 1;
                (carrier.arrivals).push_back(arrival(token, Surveying::Untracked));
            }
        }
    }
    assert_eq!((questions, answers), (10, 8 + 39));
}

// spec: srv-5
#[test]
fn a_reply_arrives_whole_despite_a_loss_and_an_outdated_peer_is_not_asked() {
    let [mut asker, mut peer] = <[(Surveyor, Carrier); 2]>::default();
    asker.1.peers = vec![
        (addr(1), Respondent::Member(1)),
        (addr(2), Respondent::Outdated),
    ];
    let calls = std::sync::atomic::AtomicU8::new(0);
    peer.0.set_responder(Some(Arc::new(Box::new(move |body, _| {
        let call = calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        [body[0], call].repeat(1_000)
    }))));
    let (answer, mut answered) = oneshot::channel();
    asker.0.add(Caller {
        question: ALL,
        inquiry: vec![7],
        answer,
    });
    for now_ns in (0..=4).map(|step| step * REPEAT_NS) {
        asker
            .0
            .turn(&mut asker.1, |_| None, Monotonic::from_nanos(now_ns));
        for (to, token, message) in std::mem::take(&mut asker.1.sent) {
            assert_eq!(to, 1);
            let from = 0;
            peer.1.arrivals.push_back(SurveyArrival {
                from,
                token,
                message,
            });
        }
        peer.0
            .turn(&mut peer.1, |_| None, Monotonic::from_nanos(now_ns));
        while peer.0.desk.is_busy() {
            std::thread::yield_now();
            peer.0
                .turn(&mut peer.1, |_| None, Monotonic::from_nanos(now_ns));
        }
        for (_, token, message) in std::mem::take(&mut peer.1.sent) {
            if now_ns > 0 || !matches!(message, Surveying::Reply { part: 1, .. }) {
                let from = 1;
                asker.1.arrivals.push_back(SurveyArrival {
                    from,
                    token,
                    message,
                });
            }
        }
    }
    let expected = [
        (addr(1), Ok([7, 0].repeat(1_000))),
        (addr(2), Err(Gap::EarlierRelease)),
    ];
    assert_eq!(answered.try_recv().unwrap().replies, expected);
}
