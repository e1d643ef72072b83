//! gRPC framing on the `ShouldRateLimit` route, sent by a plain HTTP/2 client.

use bytes::Bytes;
use gabion_server::protocol::{RateLimitResponse, SERVICE_NAME, descriptor, request};
use prost::Message as _;

use crate::common::Member;

#[tokio::test]
async fn every_body_gets_its_status_in_any_frame_size_and_the_connection_survives() {
    let member =
        Member::start("limits: [{name: k, domain: d, rate: 99r/h, descriptors: [{key: k}]}]\n");
    let socket = tokio::net::TcpStream::connect(member.envoy).await.unwrap();
    socket.set_nodelay(true).unwrap();
    // A window smaller than a response exercises flow control.
    let handshake = h2::client::Builder::new()
        .initial_window_size(16)
        .handshake(socket);
    let (client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let message = request("d", vec![descriptor(&[("k", "v")])]).encode_to_vec();
    let good = [
        vec![0, 0, 0, 0, u8::try_from(message.len()).unwrap()],
        message,
    ]
    .concat();
    let cases = [
        (vec![], "13"),
        (good[..3].to_vec(), "13"),
        (good[..9].to_vec(), "13"),
        (vec![0, 0, 0, 0, 1, 0xff], "13"),
        (vec![0; 5], "3"),
        ([&[1], &good[1..]].concat(), "12"),
        (good.repeat(2), "0"),
        (good, "0"),
    ];
    let mut remaining = 99;
    for ((body, status), size) in cases.iter().flat_map(|case| [(case, 1), (case, 99)]) {
        let head = hyper::Request::post(format!("http://a/{SERVICE_NAME}/ShouldRateLimit"));
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut stream) = client.send_request(head.body(()).unwrap(), false).unwrap();
        for chunk in body.chunks(size) {
            stream
                .send_data(Bytes::copy_from_slice(chunk), false)
                .unwrap();
            tokio::task::yield_now().await;
        }
        stream.send_data(Bytes::new(), true).unwrap();
        let (head, mut stream) = response.await.unwrap().into_parts();
        assert_eq!(head.headers["content-type"], "application/grpc");
        let mut data = Vec::new();
        while let Some(chunk) = stream.data().await.transpose().unwrap() {
            stream.flow_control().release_capacity(chunk.len()).unwrap();
            data.extend(chunk);
        }
        let trailers = stream.trailers().await.unwrap().unwrap_or(head.headers);
        assert_eq!(trailers["grpc-status"], status, "{body:?}");
        if *status == "0" {
            remaining -= 1;
            let response = RateLimitResponse::decode(&data[5..]).unwrap();
            assert_eq!(response.statuses[0].limit_remaining, remaining);
        }
    }
}
