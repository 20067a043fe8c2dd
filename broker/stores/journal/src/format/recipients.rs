//! Encoding and decoding of the recipient list of a message record.

use std::sync::Arc;

use corriere_broker_store::codec::fields::{
    DecodeError, FieldReader, TooLong, put_count, put_option,
};
use corriere_broker_store::codec::message::{put_destination, put_text, read_destination};
use corriere_broker_store::{Addressee, SubscriptionName};
use corriere_core::Destination;

/// The tags that say which `JMSDestination` a recipient sees.
const HEADER_OF_MESSAGE: u8 = 0;
const HEADER_IS_RECIPIENT: u8 = 1;
const HEADER_FOLLOWS: u8 = 2;

pub(super) fn put_recipients(out: &mut Vec<u8>, recipients: &[Addressee]) -> Result<(), TooLong> {
    put_count(out, recipients.len())?;
    for Addressee {
        destination,
        subscription,
        header,
    } in recipients
    {
        put_destination(out, destination)?;
        put_option(out, subscription.as_ref(), put_subscription)?;
        match header {
            None => out.push(HEADER_OF_MESSAGE),
            Some(header) if header == destination => out.push(HEADER_IS_RECIPIENT),
            Some(header) => {
                out.push(HEADER_FOLLOWS);
                put_destination(out, header)?;
            }
        }
    }
    Ok(())
}

/// A recipient list whose names have not been parsed. Loading a message needs only one of the
/// names, and parsing them all for each recipient would be quadratic.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecipientList<'a>(pub(super) &'a [u8]);

impl<'a> RecipientList<'a> {
    pub(super) fn read(fields: &mut FieldReader<'a>) -> Result<Self, DecodeError> {
        let start = fields.rest();
        for _ in 0..fields.u32()? {
            EncodedAddressee::read(fields)?;
        }
        Ok(Self(fields.read_since(start)))
    }

    pub(super) fn count(self) -> u32 {
        FieldReader::new(self.0).u32().unwrap_or(0)
    }

    pub(super) fn decode(self) -> Result<Arc<[Addressee]>, DecodeError> {
        let fields = &mut FieldReader::new(self.0);
        (0..fields.u32()?)
            .map(|_| EncodedAddressee::read(fields)?.decode())
            .collect()
    }

    /// Returns the [`Addressee::header`] of the recipient at `index`.
    pub(super) fn header(self, index: u64) -> Result<Option<Destination>, DecodeError> {
        let fields = &mut FieldReader::new(self.0);
        if index >= fields.u32()?.into() {
            return Err(WRONG_MESSAGE);
        }
        for _ in 0..index {
            EncodedAddressee::read(fields)?;
        }
        EncodedAddressee::read(fields)?
            .header
            .map(decode_destination)
            .transpose()
    }
}

pub(crate) const WRONG_MESSAGE: DecodeError = "record belongs to a different message";

struct EncodedAddressee<'a> {
    destination: &'a [u8],
    subscription: Option<&'a [u8]>,
    header: Option<&'a [u8]>,
}

impl<'a> EncodedAddressee<'a> {
    fn read(fields: &mut FieldReader<'a>) -> Result<Self, DecodeError> {
        let destination = skip_destination(fields)?;
        let subscription = fields.option(skip_subscription)?;
        let header = match fields.u8()? {
            HEADER_OF_MESSAGE => None,
            HEADER_IS_RECIPIENT => Some(destination),
            HEADER_FOLLOWS => Some(skip_destination(fields)?),
            _ => return Err("unknown destination header tag"),
        };
        Ok(Self {
            destination,
            subscription,
            header,
        })
    }

    fn decode(self) -> Result<Addressee, DecodeError> {
        Ok(Addressee {
            destination: decode_destination(self.destination)?,
            subscription: self
                .subscription
                .map(|it| read_subscription(&mut FieldReader::new(it)))
                .transpose()?,
            header: self.header.map(decode_destination).transpose()?,
        })
    }
}

/// Skips a destination and returns its encoding.
fn skip_destination<'a>(fields: &mut FieldReader<'a>) -> Result<&'a [u8], DecodeError> {
    let start = fields.rest();
    fields.u8()?;
    fields.bytes()?;
    Ok(fields.read_since(start))
}

/// Skips a subscription name and returns its encoding.
fn skip_subscription<'a>(fields: &mut FieldReader<'a>) -> Result<&'a [u8], DecodeError> {
    let start = fields.rest();
    fields.bytes()?;
    fields.bytes()?;
    Ok(fields.read_since(start))
}

fn decode_destination(bytes: &[u8]) -> Result<Destination, DecodeError> {
    read_destination(&mut FieldReader::new(bytes))
}

pub(super) fn put_subscription(
    out: &mut Vec<u8>,
    subscription: &SubscriptionName,
) -> Result<(), TooLong> {
    put_text(out, &subscription.client_id)?;
    put_text(out, &subscription.name)
}

pub(super) fn read_subscription(
    fields: &mut FieldReader<'_>,
) -> Result<SubscriptionName, DecodeError> {
    Ok(SubscriptionName {
        client_id: fields.shared_text()?,
        name: fields.shared_text()?,
    })
}
