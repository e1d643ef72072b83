//! A limit that Envoy sends along with a request, in place of a rule.

use gabion_envoy_e2e::Edge;
use gabion_loader::rls::{Entry, RateLimitResponse, UInt64Value};
use gabion_testkit::member::Member;
use gabion_testkit::wait::retry;
use tonic::transport::Endpoint;

/// What `envoy/envoy.yaml` sends for `/plan/`: five requests a day.
const PLAN: Limit = Limit {
    requests_per_unit: 5,
    unit: 4,
};

/// Envoy's messages, with the `limit` field that the loader's lack.
#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(string, tag = "1")]
    domain: String,
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<Descriptor>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Descriptor {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
    #[prost(message, optional, tag = "2")]
    limit: Option<Limit>,
    #[prost(message, optional, tag = "3")]
    hits_addend: Option<UInt64Value>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Limit {
    #[prost(uint32, tag = "1")]
    requests_per_unit: u32,
    #[prost(int32, tag = "2")]
    unit: i32,
}

/// What `member` has left of the user's plan. Charges nothing.
async fn remaining(member: &Member, user: &str) -> u32 {
    let entry = Entry {
        key: "plan_user".into(),
        value: user.into(),
    };
    let request = Request {
        domain: "edge".into(),
        descriptors: vec![Descriptor {
            entries: vec![entry],
            limit: Some(PLAN),
            hits_addend: Some(UInt64Value { value: 0 }),
        }],
    };
    let endpoint = Endpoint::from_shared(format!("http://{}", member.envoy)).unwrap();
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
    client.ready().await.unwrap();
    let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let codec = tonic_prost::ProstCodec::<Request, RateLimitResponse>::default();
    let call = client.unary(tonic::Request::new(request), path.parse().unwrap(), codec);
    call.await.unwrap().into_inner().statuses[0].limit_remaining
}

/// Waits until every member has `expected` left for the user.
async fn agree(edge: &Edge, user: &str, expected: u32) {
    for member in &edge.members {
        let agrees = || async {
            match remaining(member, user).await {
                left if left == expected => Ok(()),
                left => Err(format!("{}: {left} left, not {expected}", member.envoy)),
            }
        };
        retry(agrees).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_that_envoy_sends_along_is_enforced_for_each_user() {
    let edge = Edge::start("limits: []").await.unwrap();
    let status_of = async |user: &str| {
        let reply = edge.get("/plan/", &[("x-user", user)]).await.unwrap();
        let limit = reply.header("x-ratelimit-limit").unwrap();
        assert!(limit.starts_with("5, 5;w=86400;name=\"override:day\""));
        reply.status
    };
    // Envoy spreads the requests over both members, so unshared counters would admit ten.
    for _ in 0..5 {
        assert_eq!(status_of("ann").await, 200);
    }
    agree(&edge, "ann", 0).await;
    for _ in 0..15 {
        assert_eq!(status_of("ann").await, 429);
    }
    assert_eq!(status_of("bob").await, 200);
    let line = &edge.access_log(1).await.unwrap()[0];
    assert_eq!(
        (&line["rule"], &line["limit"]),
        (&"override:day".into(), &5.into())
    );
}
