//! Runs each configuration of the README and the guides in the real proxy, and sees it deny.
//!
//! The tests read each block from its page. They change its addresses and paths, and lengthen its
//! periods to a day so that nothing refills during a test.

mod concepts;
mod envoy;
mod envoy_site;
mod invoices;
mod llm_gateway;
mod login;
mod login_form;
mod nginx;
mod nginx_site;
mod outbound;
mod page;
mod plans;
mod queues;
mod safety;
mod scraper;
mod service;
mod traffic;

use page::{Block, block};

/// The configurations that are run elsewhere.
const ELSEWHERE: &[Block] = &[
    // ports.rs
    block("reference/envoy", "pipe:"),
    block("reference/envoy", "UpstreamTlsContext"),
    // gabiond's real_proxies.rs, in the suite `proxies`
    block("forward-auth", "by: remote_address"),
    block("forward-auth", "client_address"),
    // deploy/traefik_guides_test.py, in the suite `kubernetes`
    block("kubernetes", "forwardAuth:"),
    block("migrate-ingress-nginx", "ingressClassName: nginx"),
    block("migrate-ingress-nginx", "ingressClassName: traefik"),
    block("migrate-ingress-nginx", "forwardAuth:"),
    block("migrate-ingress-nginx", "limits:"),
    // packages/tests/test_guide.py
    block("python-and-node", "FastAPI()"),
    block("python-and-node", "app, default="),
    block("python-and-node", "django"),
    block("python-and-node", "express()"),
    block("python-and-node", "Fastify()"),
    block("python-and-node", "Hono()"),
    block("python-and-node", "login-address"),
    block("python-and-node", "calendar_month"),
    block("python-and-node", "fresh_limits"),
    block("python-and-node", "print("),
    block("python-and-node", "console.log("),
];

#[test]
fn every_configuration_in_the_guides_has_a_test() {
    let tested = [
        envoy::BLOCKS,
        invoices::BLOCKS,
        login::BLOCKS,
        login_form::BLOCKS,
        nginx::BLOCKS,
        outbound::BLOCKS,
        plans::BLOCKS,
        queues::BLOCKS,
        scraper::BLOCKS,
        service::BLOCKS,
        ELSEWHERE,
    ]
    .concat();
    let tested = Vec::from_iter(tested.iter().map(|block| (block.page, block.as_written())));
    let mut untested = String::new();
    for page in page::names() {
        for text in page::configurations(&page) {
            if !tested.contains(&(&page, text.clone())) {
                untested += &format!("\n{page}:\n{text}");
            }
        }
    }
    assert!(
        untested.is_empty(),
        "write a test that sees each of these deny a request, and list it in `BLOCKS`:{untested}"
    );
}
