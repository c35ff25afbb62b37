//! The protobuf codec of all services. Messages carry some values twice, in a string field `x` and an enum field
//! `x_enum`. The codec fills each from the other, so that handlers deal only with the string fields.

use crate::FillEnums;
use prost::Message;
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{DecodeBuf, EncodeBuf};
use tonic_prost::{ProstDecoder, ProstEncoder};

pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);
pub(crate) struct Encoder<T>(ProstEncoder<T>);
pub(crate) struct Decoder<U>(ProstDecoder<U>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Codec(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + FillEnums + Send + 'static,
    U: Message + FillEnums + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = Decoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(ProstEncoder::default())
    }

    fn decoder(&mut self) -> Decoder<U> {
        Decoder(ProstDecoder::default())
    }
}

impl<T: Message + FillEnums> tonic::codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, mut message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.fill_enums();
        self.0.encode(message, buffer)
    }
}

impl<U: Message + FillEnums + Default> tonic::codec::Decoder for Decoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let mut message = self.0.decode(buffer)?;
        message.iter_mut().for_each(FillEnums::fill_enums);
        Ok(message)
    }
}
