//! One `ShouldRateLimit` call: gRPC framing, the size limit and the response.

use std::mem::take;
use std::task::{ready, Context, Poll};

use bytes::{Buf as _, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::RecvStream;
use hyper::header::{HeaderName, HeaderValue, CONTENT_TYPE};
use hyper::{HeaderMap, Request, Response};
use prost::Message as _;
use tonic::metadata::{MetadataMap, GRPC_CONTENT_TYPE};
use tonic::Status;

use super::Server;
use crate::protocol::{RateLimitRequest, RateLimitResponse};

pub(super) const PATH: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// A message starts with a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;

pub(super) struct Call {
    metadata: MetadataMap,
    body: RecvStream,
    received: Bytes,
    respond: SendResponse<Bytes>,
}

impl Call {
    pub(super) fn new(request: Request<RecvStream>, respond: SendResponse<Bytes>) -> Self {
        let (head, body) = request.into_parts();
        Self {
            metadata: MetadataMap::from_headers(head.headers),
            body,
            received: Bytes::new(),
            respond,
        }
    }

    /// Reads the request and queues the response. An error means that the client has gone.
    pub(super) fn poll(
        &mut self,
        server: &Server,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), h2::Error>> {
        let limit = server.settings.max_request_bytes;
        while let Some(data) = ready!(self.body.poll_data(cx)).transpose()? {
            let (size, is_first) = (data.len(), self.received.is_empty());
            self.append(data);
            // For a message in one frame, h2 does this when the stream is dropped.
            if !is_first || self.complete_length().is_none() {
                self.body.flow_control().release_capacity(size)?;
            }
            if let Some(length) = self.length().filter(|&length| length > limit) {
                let result = server.service.too_large(&self.metadata, length, limit);
                return Poll::Ready(self.reply(result));
            }
        }
        let result = self
            .decode()
            .and_then(|request| server.service.call(&self.metadata, &request));
        Poll::Ready(self.reply(result))
    }

    /// The announced length of the message, once its prefix has arrived.
    fn length(&self) -> Option<usize> {
        Some(self.received.get(1..PREFIX_BYTES)?.get_u32() as usize)
    }

    fn complete_length(&self) -> Option<usize> {
        self.length()
            .filter(|&length| length <= self.received.len() - PREFIX_BYTES)
    }

    /// Copies only a message that spans frames. Anything after the first message is discarded.
    fn append(&mut self, data: Bytes) {
        if self.received.is_empty() {
            self.received = data;
        } else if self.complete_length().is_none() {
            let mut joined = BytesMut::from(take(&mut self.received));
            joined.extend_from_slice(&data);
            self.received = joined.freeze();
        }
    }

    fn decode(&mut self) -> Result<RateLimitRequest, Status> {
        let Some(length) = self.complete_length() else {
            return Err(Status::internal(
                "the request message is missing or incomplete",
            ));
        };
        let mut message = take(&mut self.received);
        if message[0] != 0 {
            let mut status = Status::unimplemented("compressed messages are not supported");
            let identity = tonic::metadata::MetadataValue::from_static("identity");
            status
                .metadata_mut()
                .insert("grpc-accept-encoding", identity);
            return Err(status);
        }
        message.advance(PREFIX_BYTES);
        message.truncate(length);
        RateLimitRequest::decode(message).map_err(|error| Status::internal(error.to_string()))
    }

    fn reply(&mut self, result: Result<RateLimitResponse, Status>) -> Result<(), h2::Error> {
        let message = match result {
            Ok(message) => message,
            Err(status) => {
                return self
                    .respond
                    .send_response(status.into_http(), true)
                    .map(drop)
            }
        };
        let length = message.encoded_len();
        let prefix = u32::try_from(length).map_err(|_| h2::Reason::INTERNAL_ERROR)?;
        let mut data = Vec::with_capacity(PREFIX_BYTES + length);
        data.push(0);
        data.extend(prefix.to_be_bytes());
        message.encode_raw(&mut data);

        let mut head = Response::new(());
        let headers = head.headers_mut();
        *headers = take(&mut self.metadata).into_headers(); // reuses the allocation
        headers.clear();
        headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(
            const { HeaderName::from_static("grpc-status") },
            const { HeaderValue::from_static("0") },
        );
        let mut stream = self.respond.send_response(head, false)?;
        stream.send_data(data.into(), false)?;
        stream.send_trailers(trailers)
    }
}
