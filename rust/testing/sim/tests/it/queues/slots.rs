//! Requests that wait for a slot.

use gabion_sim::config::Fault;

use super::*;

// spec: que-1, que-2
#[test]
fn two_hundred_waiters_keep_four_exact_slots_in_use() {
    for seed in 0..3 {
        let loss_ppm = 20_000 * u32::from(seed == 2);
        let mut site = Site::new(seed, true, loss_ppm, &[(4, queue(200, 60 * SECOND))]);
        let mut rng = Rng::new(seed);
        for _ in 0..200 {
            site.send(any_member(&mut rng), &[1], 100 * MS);
        }
        site.finish();
        assert_eq!(site.served().count(), 200, "seed {seed}");
        assert_eq!(site.most_running(0), 4, "seed {seed}");
        assert!(site.is_in_order_at_each_member(), "seed {seed}");
        let utilisation = site.utilisation(4);
        assert!(utilisation > 0.9, "seed {seed}: {utilisation}");
    }
}

// spec: que-2, que-3
#[test]
fn a_member_with_few_waiters_is_not_starved_by_a_busy_one() {
    for is_exact in [false, true] {
        let mut site = Site::new(1, is_exact, 0, &[(2, queue(500, 60 * SECOND))]);
        let mut quiet = Vec::new();
        // The busy member has a new request whenever one of its own has ended.
        let mut clients = [0, 0, 0].map(|_| site.send(0, &[1], 20 * MS));
        for step in 0..8_000 {
            for client in &mut clients {
                if site.requests[*client].has_ended {
                    *client = site.send(0, &[1], 20 * MS);
                }
            }
            if step % 1_000 == 500 {
                quiet.push(site.send(1 + step / 1_000 % 7, &[1], 20 * MS));
            }
            site.step();
        }
        site.finish();
        assert_eq!(site.served().count(), site.requests.len());
        for request in quiet.into_iter().map(|at| &site.requests[at]) {
            let waited_ns = request.decided.unwrap().0 - request.arrived_ns;
            assert!(waited_ns < 70 * MS, "exact: {is_exact}, {waited_ns}");
        }
        assert!(site.most_running(0) <= 2 + usize::from(!is_exact));
    }
}

// spec: que-3
#[test]
fn a_freed_slot_wakes_one_waiter_and_not_one_at_each_member() {
    let mut site = Site::new(2, false, 0, &[(2, queue(10, 60 * SECOND))]);
    site.send(0, &[1], 300 * MS);
    site.send(0, &[1], 300 * MS);
    site.run_for(20 * MS);
    for member in (0..MEMBERS).cycle().take(40) {
        site.send(member, &[1], 50 * MS);
    }
    site.finish();
    assert_eq!((site.served().count(), site.most_running(0)), (42, 2));
    assert!(site.is_in_order_at_each_member());
}

// spec: que-4
#[test]
fn a_full_queue_refuses_the_latest_and_a_timeout_ends_the_rest() {
    for is_exact in [false, true] {
        let mut site = Site::new(3, is_exact, 0, &[(2, queue(3, 2 * SECOND))]);
        let all = [(); 9].map(|()| site.send(5, &[1], 10 * SECOND));
        let other_key = site.send(5, &[2], MS);
        site.finish();
        let fate = |at: usize| {
            let (at_ns, ran) = site.requests[at].decided.unwrap();
            (ran, (at_ns - site.requests[at].arrived_ns) / (100 * MS))
        };
        let (ran, timed_out, full) = ((true, 0), (false, 20), (false, 0));
        let expected = [
            ran, ran, timed_out, timed_out, timed_out, full, full, full, full,
        ];
        assert_eq!((all.map(fate), fate(other_key)), (expected, ran));
    }
}

// spec: que-4
#[test]
fn as_many_clients_as_slots_and_places_are_never_refused() {
    for seed in 0..6 {
        let mut site = Site::new(seed, seed % 2 == 0, 0, &[(3, queue(4, 60 * SECOND))]);
        let mut rng = Rng::new(seed);
        let mut clients = [(); 7].map(|()| site.send(2, &[1], MS));
        for _ in 0..2_000 {
            for client in &mut clients {
                if site.requests[*client].has_ended {
                    *client = site.send(2, &[1], MS + rng.next_u64() % (30 * MS));
                }
            }
            site.step();
        }
        site.finish();
        assert_eq!(site.served().count(), site.requests.len(), "seed {seed}");
        assert_eq!(site.most_running(0), 3, "seed {seed}");
    }
}

#[test]
fn a_client_that_leaves_frees_its_place() {
    let mut site = Site::new(4, true, 0, &[(1, queue(1, 60 * SECOND))]);
    site.send(1, &[1], SECOND);
    let leaver = site.send(1, &[1], MS);
    site.run_for(200 * MS);
    site.end(leaver);
    site.send(1, &[1], MS);
    site.finish();
    let ran = site.requests.iter().map(|own| own.decided.map(|d| d.1));
    assert_eq!(Vec::from_iter(ran), [Some(true), None, Some(true)]);
}

// spec: que-5
#[test]
fn a_waiter_leaves_its_other_rules_slots_to_others() {
    for (is_exact, of_all) in [(false, None), (true, None), (true, queue(50, 60 * SECOND))] {
        let mut site = Site::new(5, is_exact, 0, &[(1, queue(50, 60 * SECOND)), (2, of_all)]);
        site.send(0, &[1, 0], 500 * MS);
        site.run_for(20 * MS);
        (0..20).for_each(|at| _ = site.send(at % 2, &[1, 0], 500 * MS));
        site.run_for(200 * MS);
        let other_user = site.send(3, &[2, 0], 10 * MS);
        site.run_for(100 * MS);
        assert!(site.requests[other_user].has_ended);
        assert!(site.requests[other_user].decided.unwrap().1);
    }
}

// spec: que-5
#[test]
fn requests_that_need_two_queues_all_get_through() {
    for seed in 0..6 {
        let rules = [(2, queue(100, 60 * SECOND)), (3, queue(100, 60 * SECOND))];
        let mut site = Site::new(seed, true, 0, &rules);
        let mut rng = Rng::new(seed);
        for _ in 0..90 {
            let user = (rng.next_u64() % 3).try_into().unwrap();
            site.send(any_member(&mut rng), &[user, 0], 100 * MS);
        }
        site.finish();
        assert_eq!(site.served().count(), 90, "seed {seed}");
        assert_eq!([0, 1].map(|rule| site.most_running(rule)), [2, 3]);
        let utilisation = site.utilisation(3);
        assert!(utilisation > 0.7, "seed {seed}: {utilisation}");
    }
}

#[test]
fn waiters_outlast_the_crash_of_any_member() {
    for crashed in 0..MEMBERS {
        let mut site = Site::new(6, true, 0, &[(2, queue(50, 60 * SECOND))]);
        let lost = [(); 2].map(|()| site.send(crashed, &[1], 3_600 * SECOND));
        site.run_for(20 * MS);
        for at in 0..21 {
            site.send((crashed + 1 + at % 7) % MEMBERS, &[1], 50 * MS);
        }
        site.run_for(SECOND);
        assert_eq!(site.served().count(), 2);
        site.cluster.world.apply(Fault::Restart {
            member: crashed,
            down_ns: 600 * SECOND,
            moves: false,
            wall_error_ns: 0,
        });
        for at in lost {
            (site.requests[at].has_ended, site.requests[at].work_ns) = (true, SECOND);
        }
        site.finish();
        assert_eq!(site.served().count(), 23, "member {crashed}");
    }
}

// spec: que-6
#[test]
fn waiting_sends_nothing() {
    let datagrams = |waiters: usize| {
        let mut site = Site::new(7, true, 0, &[(1, queue(50, 60 * SECOND))]);
        (0..=waiters).for_each(|at| _ = site.send(at % MEMBERS, &[1], 60 * SECOND));
        site.run_for(2 * SECOND);
        let before = site.cluster.world.report().datagrams;
        site.cluster.run_for(10 * SECOND);
        site.cluster.world.report().datagrams - before
    };
    let (with, without) = (datagrams(100), datagrams(0));
    assert!(with <= without + without / 20, "{with} against {without}");
}

/// Clients that each send a request when their last has ended, for this long.
fn keep_busy(site: &mut Site, clients: &[(u32, usize, [u32; 2])], for_ns: u64) {
    let send = |site: &mut Site, (tenant, member, keys): (u32, usize, [u32; 2])| {
        site.send_as(tenant, 1, member, &keys, 50 * MS)
    };
    let mut latest = Vec::from_iter(clients.iter().map(|client| send(site, *client)));
    for _ in 0..for_ns / STEP_NS {
        for (request, client) in latest.iter_mut().zip(clients) {
            if site.requests[*request].has_ended {
                *request = send(site, *client);
            }
        }
        site.step();
    }
    site.finish();
}

// spec: que-5
#[test]
fn a_request_under_two_busy_queues_does_not_starve() {
    for is_exact in [false, true] {
        let rules = [(1, queue(20, 60 * SECOND)), (2, queue(20, 60 * SECOND))];
        let mut site = Site::new(8, is_exact, 0, &rules);
        // User 1 and backend 1 are both in demand, and tenant 9 needs them both.
        let mut clients = vec![(9, 0, [1, 1])];
        clients.extend((0..2).map(|at| (0, at as usize, [1, 2 + at])));
        clients.extend((0..4).map(|at| (0, at as usize, [2 + at, 1])));
        keep_busy(&mut site, &clients, 4 * SECOND);
        assert_eq!(site.served().count(), site.requests.len());
        let of_both = site.served().filter(|(_, own)| own.tenant == 9);
        let waits = Vec::from_iter(of_both.map(|(at_ns, own)| at_ns - own.arrived_ns));
        assert!(
            waits.iter().all(|ns| *ns < 300 * MS),
            "exact: {is_exact}, {waits:?}"
        );
    }
}

// spec: que-12
#[test]
fn tenants_share_slots_equally_however_many_members_they_reach() {
    for is_exact in [false, true] {
        let mut site = Site::new(9, is_exact, 0, &[(2, queue(20, 60 * SECOND)), (99, None)]);
        let mut clients = vec![(2, 0, [1, 0]); 3];
        clients.extend((0..24).map(|at| (1, at % MEMBERS, [1, 0])));
        keep_busy(&mut site, &clients, 4 * SECOND);
        let until_ns = site.requests.last().unwrap().arrived_ns;
        let tenants = site.served().filter(|(at_ns, _)| *at_ns < until_ns);
        let tenants = Vec::from_iter(tenants.map(|(_, own)| own.tenant));
        let of_second = tenants.iter().filter(|own| **own == 2).count();
        assert!(
            of_second * 100 > tenants.len() * 45,
            "{of_second} of {}",
            tenants.len()
        );
    }
}

// spec: que-4
#[test]
fn a_full_queue_drops_the_newest_of_its_longest_lane_and_invented_tenants_displace_nobody() {
    let mut site = Site::new(10, true, 0, &[(1, queue(4, 60 * SECOND))]);
    for tenant in [0, 1, 1, 1, 1, 2].into_iter().chain(3..40) {
        site.send_as(
            tenant,
            1,
            0,
            &[1],
            if tenant == 0 { 5 * SECOND } else { MS },
        );
        site.run_for(if tenant < 20 { 100 * MS } else { MS });
    }
    site.finish();
    let served = site
        .requests
        .iter()
        .enumerate()
        .filter(|(_, own)| own.decided.unwrap().1);
    assert_eq!(Vec::from_iter(served.map(|(at, _)| at)), [0, 1, 5, 6, 7]);
}

// spec: que-8
#[test]
fn recalled_waiters_keep_their_places() {
    for is_exact in [false, true] {
        let mut site = Site::new(11, is_exact, 0, &[(2, queue(50, 60 * SECOND))]);
        for at in 0..40 {
            site.send(0, &[1], 30 * MS);
            if at % 4 == 3 {
                site.cluster.recall(0);
            }
            site.run_for(5 * MS);
        }
        site.finish();
        assert_eq!((site.served().count(), site.most_running(0)), (40, 2));
        assert!(site.is_in_order_at_each_member());
    }
}

// spec: que-8
#[test]
fn a_waiter_that_is_absent_during_a_change_is_selected_once_more() {
    for (recalls, answer) in [(1, None), (2, Some(false))] {
        let mut site = Site::new(12, true, 0, &[(1, queue(5, 60 * SECOND))]);
        let [_, waiter] = [(); 2].map(|()| {
            let at = site.send(0, &[1], 30 * SECOND);
            site.run_for(50 * MS);
            at
        });
        for _ in 0..recalls {
            site.cluster.recall(0);
            site.cluster.world.run_for(STEP_NS);
        }
        // It comes back under the rule that it read before the queue was removed.
        site.step();
        site.cluster.set_rules(&[Holds::Slot], &[None]);
        site.run_for(100 * MS);
        let decided = site.requests[waiter].decided;
        assert_eq!(decided.map(|(_, ran)| ran), answer, "{recalls}");
    }
}
