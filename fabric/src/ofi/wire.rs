//! The wire formats of the ofi transport: control messages, which travel encrypted over TCP and exchange the endpoint
//! addresses and tokens, and the header of each data message.
//!
//! Control messages are little-endian, and their first byte is the kind:
//!
//! | kind | sender | body |
//! |---|---|---|
//! | 1 offer | connecting side | [`EndpointInfo`], then the hello |
//! | 2 reply | accepting side | [`EndpointInfo`] |
//! | 3 refuse | accepting side | the reason, as text |
//! | 4 ready | connecting side | nothing; messages may follow |
//! | 5 bye | disconnecting side | u64: the number of messages sent |
//! | 6 retry | connecting side | [`EndpointInfo`], which replaces that of the offer; another reply follows |
//!
//! Data messages:
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | the receiver's id for the connection |
//! | 8..24 | the token that the receiver issued for the connection |
//! | 24..32 | sequence number, from 0; all ones if the message only returns credits |
//! | 32..34 | credits returned |
//! | 34..80 | zero, so that a write's payload is cache-line aligned |
//! | 80.. | frames, as on tcp; a frame header is never split |

use crate::Violation;
use crate::fields::WireFields;
use crate::frame::WRITE_HEADER;
use crate::key::Token;
use crate::link::ControlMessage;
use crate::secure::Purpose;

/// The protocol version, sent in every offer and reply.
const VERSION: u8 = 2;

const OFFER: u8 = 1;
const REPLY: u8 = 2;
const REFUSE: u8 = 3;
const READY: u8 = 4;
const BYE: u8 = 5;
const RETRY: u8 = 6;

/// Maximum length of an endpoint address or a provider name.
const MAX_FIELD: usize = 255;

/// Size of a data message's header in bytes.
pub const HEADER: usize = 80;
/// Maximum size of a data message, chosen so that a 64 KiB write fits in one.
pub const MAX_MESSAGE: usize = HEADER + WRITE_HEADER + (64 << 10);
/// Maximum unacknowledged messages per direction.
pub const WINDOW: u16 = 8;
/// The sequence number of a message that carries no data and only returns flow-control credits.
const CREDITS_ONLY: u64 = u64::MAX;

/// The description of one side of a connection, exchanged in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointInfo {
    /// libfabric's address format and wire protocol.
    pub protocol: [u32; 2],
    /// The provider's name, for error messages.
    pub provider: String,
    /// The endpoint's address.
    pub address: Vec<u8>,
    /// This side's id for the connection.
    pub name: u64,
    /// The secret token that data messages to this side must carry.
    pub token: Token,
    /// The endpoint's Slingshot VNIs, the one in use first. Empty if they are unknown, and on other networks.
    pub vnis: Vec<u16>,
}

/// A control message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// The connecting side's endpoint, and the payload that it passed to `connect`.
    Offer { end: EndpointInfo, hello: Vec<u8> },
    /// The accepting side's endpoint.
    Reply(EndpointInfo),
    /// The accepting side rejects the connection.
    Refuse(String),
    /// The connecting side is ready to receive.
    Ready,
    /// The connection ends once the receiver has consumed `messages` messages in total.
    Bye { messages: u64 },
    /// The connecting side has moved to this endpoint, because the one that it offered cannot be used.
    Retry(EndpointInfo),
}

impl EndpointInfo {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(VERSION);
        self.protocol.iter().for_each(|number| out.extend(number.to_le_bytes()));
        out.extend(self.name.to_le_bytes());
        out.extend(self.token.0);
        for text in [self.provider.as_bytes(), &self.address] {
            let text = &text[..text.len().min(MAX_FIELD)];
            out.push(text.len() as u8);
            out.extend(text);
        }
        out.push(self.vnis.len() as u8);
        out.extend(self.vnis.iter().flat_map(|vni| vni.to_le_bytes()));
    }

    fn read(fields: &mut WireFields<'_>) -> Result<Self, Violation> {
        if fields.u8()? != VERSION {
            return Err(Violation("unsupported version of the ofi protocol"));
        }
        let speaks = [fields.u32()?, fields.u32()?];
        let name = fields.u64()?;
        let token = Token(fields.take()?);
        let provider =
            String::from_utf8(fields.text()?.to_vec()).map_err(|_| Violation("provider name is not UTF-8"))?;
        let address = fields.text()?.to_vec();
        let vnis = (0..fields.u8()?).map(|_| fields.u16()).collect::<Result<_, _>>()?;
        Ok(Self { protocol: speaks, provider, address, name, token, vnis })
    }
}

impl ControlMessage for Control {
    const PURPOSE: Purpose = Purpose::Ofi;

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Offer { end, hello } => {
                out.push(OFFER);
                end.put(&mut out);
                out.extend(hello);
            }
            Self::Reply(end) => {
                out.push(REPLY);
                end.put(&mut out);
            }
            Self::Retry(end) => {
                out.push(RETRY);
                end.put(&mut out);
            }
            Self::Refuse(reason) => {
                out.push(REFUSE);
                out.extend(reason.as_bytes());
            }
            Self::Ready => out.push(READY),
            Self::Bye { messages } => {
                out.push(BYE);
                out.extend(messages.to_le_bytes());
            }
        }
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self, Violation> {
        let mut fields = WireFields(bytes);
        let word = match fields.u8()? {
            OFFER => Self::Offer { end: EndpointInfo::read(&mut fields)?, hello: fields.rest().to_vec() },
            REPLY => Self::Reply(EndpointInfo::read(&mut fields)?),
            RETRY => Self::Retry(EndpointInfo::read(&mut fields)?),
            REFUSE => Self::Refuse(String::from_utf8_lossy(fields.rest()).into_owned()),
            READY => Self::Ready,
            BYE => Self::Bye { messages: fields.u64()? },
            _ => return Err(Violation("unknown control message kind")),
        };
        if fields.rest().is_empty() { Ok(word) } else { Err(Violation("trailing bytes in a control message")) }
    }
}

/// The header of a data message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The receiver's id for the connection.
    pub name: u64,
    /// The secret token that the receiver issued for the connection, which authenticates the sender.
    pub token: Token,
    /// The sequence number; `None` if the message has no frames.
    pub number: Option<u64>,
    /// Flow-control credits returned: the number of messages that the sender has consumed since its previous header.
    pub returned: u16,
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(&self.name.to_le_bytes());
        bytes[8..24].copy_from_slice(&self.token.0);
        bytes[24..32].copy_from_slice(&self.number.unwrap_or(CREDITS_ONLY).to_le_bytes());
        bytes[32..34].copy_from_slice(&self.returned.to_le_bytes());
        bytes
    }

    /// Splits a message into its header and its frames.
    pub fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), Violation> {
        let mut fields = WireFields(bytes.get(..HEADER).ok_or(Violation("truncated message header"))?);
        let rest = &bytes[HEADER..];
        let name = fields.u64()?;
        let token = Token(fields.take()?);
        let number = Some(fields.u64()?).filter(|number| *number != CREDITS_ONLY);
        Ok((Self { name, token, number, returned: fields.u16()? }, rest))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn end() -> impl Strategy<Value = EndpointInfo> {
        let address = prop::collection::vec(any::<u8>(), 0..MAX_FIELD);
        let vnis = prop::collection::vec(any::<u16>(), 0..5);
        let parts = (any::<[u32; 2]>(), "[a-z;_]{0,40}", address, any::<u64>(), any::<[u8; 16]>(), vnis);
        parts.prop_map(|(speaks, provider, address, name, token, vnis)| EndpointInfo {
            protocol: speaks,
            provider,
            address,
            name,
            token: Token(token),
            vnis,
        })
    }

    fn word() -> impl Strategy<Value = Control> {
        prop_oneof![
            (end(), prop::collection::vec(any::<u8>(), 0..99)).prop_map(|(end, hello)| Control::Offer { end, hello }),
            end().prop_map(Control::Reply),
            end().prop_map(Control::Retry),
            ".{0,50}".prop_map(Control::Refuse),
            Just(Control::Ready),
            any::<u64>().prop_map(|messages| Control::Bye { messages }),
        ]
    }

    proptest! {
        #[test]
        fn control_message_round_trips(word in word()) {
            prop_assert!(Control::decode(&word.encode()) == Ok(word));
        }

        #[test]
        fn offer_of_version_1_is_refused(end in end()) {
            let mut bytes = Control::Offer { end, hello: Vec::new() }.encode();
            bytes[1] = 1;
            prop_assert!(Control::decode(&bytes) == Err(Violation("unsupported version of the ofi protocol")));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(word @ (Control::Ready | Control::Bye { .. } | Control::Reply(_))) = Control::decode(&bytes) {
                prop_assert_eq!(&word.encode(), &bytes);
            }
            let _ = Header::decode(&bytes);
        }

        #[test]
        fn header_round_trips(name: u64, token: [u8; 16], number in 0..CREDITS_ONLY, returned: u16) {
            let header = Header { name, token: Token(token), number: Some(number), returned };
            let bytes = [&header.encode()[..], b"frames"].concat();
            prop_assert!(Header::decode(&bytes) == Ok((header, b"frames")));
            let none = Header { number: None, ..header };
            prop_assert!(Header::decode(&none.encode()) == Ok((none, b"")));
        }
    }
}
