//! A tonic codec with small buffers.
//!
//! tonic reserves 8 KiB per call in each direction. This codec starts with 1 KiB and grows as
//! needed, so that thousands of open calls use little memory.
//!
//! The generated tonic client and server in `protocol` use this codec. gabiond's own gRPC port does
//! not: the module `grpc` frames its messages itself.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstCodec;

use crate::encode::Encode;
use crate::limits::{CALL_BUFFER_BYTES, CALL_YIELD_BYTES};

/// Like `tonic_prost::ProstCodec`, with smaller buffers.
#[derive(Clone, Debug)]
pub(crate) struct SmallCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for SmallCodec<T, U>
where
    T: Message + Encode + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = SmallEncoder<T>;
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        SmallEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(settings())
    }
}

/// Encodes messages with [`Encode`].
#[derive(Clone, Debug)]
pub(crate) struct SmallEncoder<T>(PhantomData<T>);

impl<T: Encode> Encoder for SmallEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

fn settings() -> BufferSettings {
    BufferSettings::new(CALL_BUFFER_BYTES, CALL_YIELD_BYTES)
}
