//! Members that are listed and down. spec: use-15

use super::*;

/// A member with a state file, which lists `peers`.
fn launch_listing(home: &Scratch, clock: &Clock, peers: &[&Member]) -> Member {
    let addresses = peers.iter().map(|peer| peer.gossip.unwrap().to_string());
    let settings = format!(
        "{GOSSIP}discovery: {{static: {:?}}}\nstorage: {{state_file: {:?}}}\n",
        Vec::from_iter(addresses),
        home.0.join("state"),
    );
    start(home, clock, &settings)
}

#[test]
fn a_member_that_has_handed_over_its_counts_is_no_gap_in_either_period() {
    let homes = [(); 3].map(|()| directory(&[("plans.csv", &list(&ALL))]));
    let february = &clock_at(MARCH_S - DAY_S);
    let mut member = launch_listing(&homes[0], february, &[]);
    member.hit("d user=acme*7");
    member.shut_down();

    let march = &clock_at(MARCH_S + DAY_S);
    let mut stopped = launch_listing(&homes[0], march, &[]);
    let mut witness = launch_listing(&homes[1], march, &[&stopped]);
    complete(&witness, "current");
    stopped.hit("d user=acme*4");
    stopped.shut_down();
    witness.wait_state("/gossip/peers/0/up", false);
    let new = launch_listing(&homes[2], march, &[&stopped, &witness]);
    for member in [&witness, &new] {
        assert_eq!(used(&complete(member, "current"))["acme"], 4);
        assert_eq!(used(&complete(member, "previous"))["acme"], 7);
        assert_eq!(member.get("/usage?lookup=plan&format=csv").0, 200);
    }

    // While no member listens, the stopped one may serve again.
    drop(new);
    witness.shut_down();
    let witness = launch_listing(&homes[1], march, &[&stopped]);
    assert_eq!(gaps(&witness, &[]).0, ["unreachable"]);
}
