//! Resetting one key through the driver's handle.

use super::*;

#[tokio::test]
async fn a_key_reset_clears_this_member_at_once_and_then_its_peer() {
    let a = Member::start();
    let b = Member::start();
    a.peers.send_replace([b.addr()].into_iter().collect());
    let used = |member: &Member| member.table.read(0, KEY, member.driver.clock().now()).used;
    let both_show = |hits| {
        until("both agree", || {
            ([used(&a), used(&b)] == [hits; 2]).then_some(())
        })
    };
    assert_eq!([a.hit(400), b.hit(600)], [Outcome::Allowed; 2]);
    both_show(1_000);
    a.driver.reset_keys(vec![(0, KEY)]).await.unwrap();
    assert_eq!(used(&a), 0);
    both_show(0);
    assert_eq!([a.hit(2), b.hit(3)], [Outcome::Allowed; 2]);
    both_show(5);
}
