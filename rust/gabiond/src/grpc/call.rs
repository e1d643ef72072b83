//! One `ShouldRateLimit` call: gRPC framing, compression, the size limit and the response.
//!
//! A [`Call`] is polled by its connection. It reads the request to its end, decodes the first
//! message and has the service decide it. Usually all that happens in the first poll.

use std::io::Read;
use std::mem::take;
use std::ops::ControlFlow;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use h2::RecvStream;
use h2::server::SendResponse;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Request, Response};
use prost::encoding::{DecodeContext, decode_key};
use prost::{DecodeError, Message as _};
use tonic::Status;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue};

use super::deadline::TIMEOUT;
use super::{Client, Server};
use crate::leases::lease_of;
use crate::limits::{DESCRIPTORS_MAX, METADATA_VALUE_BYTES};
use crate::net::Failure;
use crate::protocol::{RateLimitRequest, RateLimitResponse};
use crate::service::{Service, Waiting};

pub(super) const PATH: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// A message starts with a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
const ENCODING: &str = "grpc-encoding";

/// Why a message yields no request.
enum Unread {
    /// It has at least this many bytes.
    TooLarge(usize),
    Malformed(String),
    UnknownEncoding,
}

/// One HTTP/2 stream, from its headers to its response.
pub(super) struct Call {
    metadata: MetadataMap,
    body: RecvStream,
    /// The message so far, with its prefix.
    received: Bytes,
    respond: SendResponse<Bytes>,
    /// Set while the request is parked.
    waiting: Option<Waiting>,
}

impl Call {
    pub(super) fn new(request: Request<RecvStream>, respond: SendResponse<Bytes>) -> Self {
        let (head, body) = request.into_parts();
        Self {
            metadata: MetadataMap::from_headers(head.headers),
            body,
            received: Bytes::new(),
            respond,
            waiting: None,
        }
    }

    /// Reads the request and queues the response.
    pub(super) fn poll(
        &mut self,
        server: &Server,
        client: &Client,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if let Err(error) = ready!(self.answer(server, client, cx)) {
            // The server's own resets are counted as they are written.
            if !error.is_library() {
                client.failed(Failure::Cancelled, &"reset by the client");
            }
        }
        Poll::Ready(())
    }

    /// Advances the call as far as it can go. An error means that the stream is gone.
    ///
    /// The loop runs at most twice: a call that the service parks is polled at once, so that its
    /// waker is registered.
    fn answer(
        &mut self,
        server: &Server,
        client: &Client,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), h2::Error>> {
        let result = loop {
            if let Some(waiting) = &mut self.waiting {
                // A parked call ends as soon as its client cancels it.
                if let Poll::Ready(reason) = self.respond.poll_reset(cx)? {
                    client.failed(Failure::Cancelled, &reason);
                    return Poll::Ready(Ok(()));
                }
                break Ok(ready!(waiting.as_mut().poll(cx)));
            }
            let limit = server.settings.max_request_bytes;
            ready!(self.receive(limit, cx))?;
            match self.decode(limit) {
                Ok(mut request) => match server.service.call(&self.metadata, &mut request) {
                    // `Continue` is a verdict, and `Break` is a parked call.
                    ControlFlow::Continue(result) => break result,
                    ControlFlow::Break(waiting) => self.waiting = Some(waiting),
                },
                Err(unread) => break self.refuse(server, client, unread),
            }
            // A parked call returns its share of the flow-control window, or waiting calls could
            // block the connection's other calls.
            let window = self.body.flow_control();
            window.release_capacity(window.used_capacity())?;
        };
        // A response can carry the id of a concurrency slot, which the caller releases later. If
        // the id does not reach the caller, the slot would stay in use until its expiry.
        let slot = result.as_ref().ok().and_then(lease_of);
        let sent = self.reply(result);
        if let Some(id) = slot {
            match sent {
                Ok(()) => client.sent_leases.add(self.respond.stream_id().into(), id),
                Err(_) => server.service.revoke(id),
            }
        }
        Poll::Ready(sent)
    }

    /// Frees the headers that no decision reads, since a waiting call could hold megabytes.
    #[cold]
    pub(super) fn drop_unused_headers(&mut self) {
        let headers = self.metadata.as_ref();
        let mut kept = HeaderMap::new();
        for name in ["traceparent", "tracestate", ENCODING, TIMEOUT] {
            let Some(value) = headers.get(name) else {
                continue;
            };
            if value.len() <= METADATA_VALUE_BYTES {
                kept.insert(HeaderName::from_static(name), value.clone());
            }
        }
        // The answer to a message that is too large depends on whether Envoy calls, so keep that
        // fact. A call without a user agent counts as Envoy's.
        if !Service::is_envoy(&self.metadata) {
            kept.insert(USER_AGENT, HeaderValue::from_static("other"));
        }
        self.metadata = MetadataMap::from_headers(kept);
    }

    /// Reads to the end of the request. Answering earlier would reset the stream, and h2 closes a
    /// connection on which too many reset streams still receive data.
    fn receive(&mut self, limit: usize, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while let Some(data) = ready!(self.body.poll_data(cx)).transpose()? {
            let size = data.len();
            let is_first = self.received.is_empty();
            self.append(data, limit);
            // Lets the client send more. A message that came in one frame skips this, since h2
            // returns its capacity when the stream is dropped.
            if !is_first || self.complete_length().is_none() {
                self.body.flow_control().release_capacity(size)?;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// The announced length of the message, once its prefix has arrived.
    fn length(&self) -> Option<usize> {
        Some(self.received.get(1..PREFIX_BYTES)?.get_u32() as usize)
    }

    /// The length of the message, once all of it has arrived.
    fn complete_length(&self) -> Option<usize> {
        self.length()
            .filter(|&length| length <= self.received.len() - PREFIX_BYTES)
    }

    /// Adds a frame's data to the message. Only a message that spans frames is copied. What follows
    /// the first message is discarded, and so is the rest of a message that is too large. A length
    /// that is not known yet is `None`, which compares as less than any limit.
    fn append(&mut self, data: Bytes, limit: usize) {
        if self.received.is_empty() {
            self.received = data;
        } else if self.complete_length().is_none() && self.length() <= Some(limit) {
            let mut joined = BytesMut::from(take(&mut self.received));
            joined.extend_from_slice(&data);
            self.received = joined.freeze();
        }
    }

    /// Decodes the received message, of at most `limit` bytes both before and after decompression.
    fn decode(&mut self, limit: usize) -> Result<RateLimitRequest, Unread> {
        let Some(length) = self.complete_length().filter(|&length| length <= limit) else {
            return Err(match self.length() {
                Some(length) if length > limit => Unread::TooLarge(length),
                _ => Unread::Malformed("the request message is missing or incomplete".into()),
            });
        };
        let mut message = take(&mut self.received);
        let is_compressed = message[0] != 0;
        message.advance(PREFIX_BYTES);
        message.truncate(length);
        if is_compressed {
            message = self.decompress(&message, limit)?;
        }
        decode(message).map_err(|error| Unread::Malformed(error.to_string()))
    }

    #[cold]
    fn decompress(&self, message: &[u8], limit: usize) -> Result<Bytes, Unread> {
        let encoding = self
            .metadata
            .get(ENCODING)
            .map(|name| name.as_encoded_bytes());
        let decoder: Box<dyn Read> = match encoding {
            Some(b"gzip") => Box::new(MultiGzDecoder::new(message)),
            Some(b"deflate") => Box::new(ZlibDecoder::new(message)),
            _ => return Err(Unread::UnknownEncoding),
        };
        let mut plain = Vec::new();
        // One byte beyond the limit is enough to show that the message is too large.
        match decoder.take(limit as u64 + 1).read_to_end(&mut plain) {
            Ok(length) if length > limit => Err(Unread::TooLarge(length)),
            Ok(_) => Ok(plain.into()),
            Err(error) => Err(Unread::Malformed(error.to_string())),
        }
    }

    /// Answers a call whose message was not read. Envoy gets a denial for one that is too large.
    #[cold]
    fn refuse(
        &self,
        server: &Server,
        client: &Client,
        unread: Unread,
    ) -> Result<RateLimitResponse, Status> {
        let (failure, status) = match unread {
            Unread::TooLarge(length) => {
                let limit = server.settings.max_request_bytes;
                match server.service.too_large(&self.metadata, length, limit) {
                    Ok(denial) => return Ok(denial),
                    Err(status) => (Failure::TooLarge, status),
                }
            }
            Unread::Malformed(why) => (Failure::Malformed, Status::internal(why)),
            Unread::UnknownEncoding => {
                let mut status = Status::unimplemented("the message's compression is unknown");
                let known = MetadataValue::from_static("identity,deflate,gzip");
                status.metadata_mut().insert("grpc-accept-encoding", known);
                (Failure::Unsupported, status)
            }
        };
        client.failed(failure, &status.message());
        Err(status)
    }

    /// Queues the headers, the uncompressed message and the trailers, or only an error status.
    fn reply(&mut self, result: Result<RateLimitResponse, Status>) -> Result<(), h2::Error> {
        let message = match result {
            Ok(message) => message,
            Err(status) => {
                self.respond.send_response(status.into_http(), true)?;
                return Ok(());
            }
        };
        let length = message.encoded_len();
        let prefix = u32::try_from(length).map_err(|_| h2::Reason::INTERNAL_ERROR)?;
        let mut data = Vec::with_capacity(PREFIX_BYTES + length);
        // The flag for an uncompressed message.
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

/// Decodes a request field by field. One more descriptor than the limit is enough to deny the call,
/// so no further ones take memory.
fn decode(mut message: Bytes) -> Result<RateLimitRequest, DecodeError> {
    let mut request = RateLimitRequest::default();
    while message.has_remaining() {
        let (tag, wire_type) = decode_key(&mut message)?;
        request.merge_field(tag, wire_type, &mut message, DecodeContext::default())?;
        request.descriptors.truncate(DESCRIPTORS_MAX as usize + 1);
    }
    Ok(request)
}
