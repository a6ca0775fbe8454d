//! The wire format of the verbs transport: control channel messages and the 32-bit immediates on the queue pair.
//! Addresses and rkeys travel only over the control channel (Noise over TCP).
//!
//! Control messages are little-endian, and their first byte is the kind.
//!
//! | kind | sender | fields |
//! |---|---|---|
//! | 1 hello | connecting side | the protocol version u8, then the caller's hello |
//! | 8 ports | accepting side | a count u8, then each [`OfferedPort`] |
//! | 9 offer | connecting side | [`Endpoint`], then the name of the accepting side's port |
//! | 2 reply | accepting side | [`Endpoint`]; its queue pair is ready to send (RTS) |
//! | 10 decline | accepting side | the reason, as text |
//! | 3 ready | connecting side | none; its queue pair is RTS, and has reached the other |
//! | 4 ready-ack | accepting side | none; posts may follow |
//! | 5 open | writer | region u32, 16-byte token |
//! | 6 opened | region owner | region u32, [`Target`] |
//! | 7 bye | closing side | u64: the total number of receives that its posts consume |
//!
//! A write with a notification is an RDMA WRITE WITH IMMEDIATE that carries the caller's [`Notify`](crate::Notify)
//! ([`WriteImmediate`]). A notification that needs more than 26 bits follows the data in a separate SEND. The top two
//! bits of a SEND's immediate give its kind ([`SendImmediate`]). Both formats use six bits to piggyback receive
//! credits.
//!
//! | immediate bits | 31, 30 | 29 … 26 | 25, 24 | 23 … 12 | 11 … 0 |
//! |---|---|---|---|---|---|
//! | write | credits | credits | notify | notify | notify |
//! | message fragment | 0 | credits | credits | bytes remaining | bytes remaining |
//! | credit return | 1 | 0 | 0 | staging slots | credits |
//! | staged write | 2 | credits | credits | 0 | 0 |
//! | notification | 3 | credits | credits | 0 | 0 |

pub use super::pairing::OfferedPort;

use super::device::routes::{MAX_SUBNETS, Subnet};
use crate::Violation;
use crate::fields::WireFields;
use crate::link::ControlMessage;
use crate::secure::Purpose;

/// The protocol version, which is the second byte of the first message in all versions.
const VERSION: u8 = 3;

const HELLO: u8 = 1;
const REPLY: u8 = 2;
const READY: u8 = 3;
const READY_ACK: u8 = 4;
const OPEN: u8 = 5;
const OPENED: u8 = 6;
const BYE: u8 = 7;
const PORTS: u8 = 8;
const OFFER: u8 = 9;
const DECLINE: u8 = 10;

/// The most ports that a transport offers.
pub const MAX_PORTS: usize = 64;

/// Size of an encoded [`Endpoint`] in bytes.
const ENDPOINT: usize = 35;
/// Upper bound on the size of an encoded [`Target`] in bytes.
const TARGET: usize = 37;

/// The parameters that the peer needs to connect to a queue pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// True for RoCE, where ports are addressed by GID; false for InfiniBand, where they are addressed by LID.
    pub ethernet: bool,
    pub gid: [u8; 16],
    /// The port's LID; 0 on Ethernet.
    pub lid: u16,
    /// Queue pair number, 24 bits.
    pub queue_pair: u32,
    /// The initial packet sequence number (PSN): 24 random bits.
    pub first_psn: u32,
    /// The port's active MTU in bytes: a power of two from 256 to 4096.
    pub mtu: u16,
    /// The peer's initial flow control credits: the number of receive buffers posted for it.
    pub credits: u16,
    /// Size of each receive buffer in bytes.
    pub buffer: u32,
}

/// The destination of a peer's RDMA WRITEs to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Directly into the region.
    Region {
        address: u64,
        /// The rkey of the memory window, or of the memory region if there is no window.
        rkey: u32,
        size: u64,
    },
    /// Into the writer's staging buffer, because the region has a write guard.
    Staging {
        address: u64,
        rkey: u32,
        /// Size of a staging buffer slot in bytes.
        slot: u32,
        slots: u16,
    },
}

/// A message of the control channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// Starts the handshake with the payload that the peer passed to `connect`; untrusted.
    Hello(Vec<u8>),
    /// The accepting side's ports, best first.
    Ports(Vec<OfferedPort>),
    /// The connecting side's queue pair, and the port on which the accepting side is to create its own.
    Offer { endpoint: Endpoint, port: String },
    /// Why the accepting side cannot connect to the offered queue pair.
    Decline(String),
    /// The accepting side's queue pair.
    Reply(Endpoint),
    /// The connecting side's queue pair is ready.
    Ready,
    /// Both queue pairs are ready.
    ReadyAck,
    /// A writer presents a region's key to request write access.
    Open { region: u32, token: [u8; 16] },
    /// Grants write access in reply to `Open`.
    Opened { region: u32, target: Target },
    /// Closes the connection once all data sent earlier has arrived.
    Bye {
        /// Total SENDs and WRITEs WITH IMMEDIATE on this connection.
        posts: u64,
    },
}

impl Endpoint {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.ethernet));
        out.extend(self.gid);
        out.extend(self.lid.to_le_bytes());
        out.extend(self.queue_pair.to_le_bytes());
        out.extend(self.first_psn.to_le_bytes());
        out.extend(self.mtu.to_le_bytes());
        out.extend(self.credits.to_le_bytes());
        out.extend(self.buffer.to_le_bytes());
    }

    fn read(fields: &mut WireFields<'_>) -> Result<Self, Violation> {
        let ethernet = fields.u8()?;
        if ethernet > 1 {
            return Err(Violation("the peer's queue pair description sets unknown flags"));
        }
        let endpoint = Self {
            ethernet: ethernet == 1,
            gid: fields.take()?,
            lid: fields.u16()?,
            queue_pair: fields.u32()?,
            first_psn: fields.u32()?,
            mtu: fields.u16()?,
            credits: fields.u16()?,
            buffer: fields.u32()?,
        };
        if endpoint.queue_pair >= 1 << 24 || endpoint.first_psn >= 1 << 24 {
            return Err(Violation("endpoint's queue pair number or PSN exceeds 24 bits"));
        }
        if !endpoint.mtu.is_power_of_two() || !(256..=4096).contains(&endpoint.mtu) {
            return Err(Violation("endpoint has an invalid MTU"));
        }
        if endpoint.credits == 0 || !(256..=1 << 20).contains(&endpoint.buffer) {
            return Err(Violation("endpoint has no credits or an invalid receive buffer size"));
        }
        Ok(endpoint)
    }
}

impl OfferedPort {
    fn put(&self, out: &mut Vec<u8>) {
        put_text(&self.name, out);
        out.push(u8::from(self.ethernet));
        out.extend(self.gid);
        out.push(self.subnets.len() as u8);
        for (first, bits) in self.subnets.iter().map(|subnet| subnet.parts()) {
            out.extend(first);
            out.push(bits);
        }
    }

    fn read(fields: &mut WireFields<'_>) -> Result<Self, Violation> {
        let name = read_text(fields)?;
        let ethernet = fields.u8()?;
        let gid = fields.take()?;
        let count = fields.u8()?;
        if ethernet > 1 || usize::from(count) > MAX_SUBNETS {
            return Err(Violation("the description of a port is malformed"));
        }
        let subnet = |_| {
            let first = fields.take::<16>()?;
            let bits = fields.u8()?;
            let subnet = Subnet::new(first.into(), bits).filter(|subnet| subnet.parts().0 == first);
            subnet.ok_or(Violation("a port's subnet is malformed"))
        };
        Ok(Self { name, ethernet: ethernet == 1, gid, subnets: (0..count).map(subnet).collect::<Result<_, _>>()? })
    }
}

/// Appends at most 255 characters. Texts appear in the peer's log, so they are restricted to printable ASCII.
fn put_text(text: &str, out: &mut Vec<u8>) {
    let printable = |byte: u8| if byte.is_ascii_graphic() { byte } else { b' ' };
    out.push(text.len().min(255) as u8);
    out.extend(text.bytes().take(255).map(printable));
}

fn read_text(fields: &mut WireFields<'_>) -> Result<String, Violation> {
    let text = fields.text()?;
    match text.iter().all(|byte| byte.is_ascii_graphic() || *byte == b' ') {
        true => Ok(text.iter().copied().map(char::from).collect()),
        false => Err(Violation("a text in a control message is not printable")),
    }
}

impl Target {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Region { address, rkey, size } => {
                out.push(0);
                out.extend(address.to_le_bytes());
                out.extend(rkey.to_le_bytes());
                out.extend(size.to_le_bytes());
            }
            Self::Staging { address, rkey, slot, slots } => {
                out.push(1);
                out.extend(address.to_le_bytes());
                out.extend(rkey.to_le_bytes());
                out.extend(slot.to_le_bytes());
                out.extend(u32::from(slots).to_le_bytes());
            }
        }
    }

    fn read(fields: &mut WireFields<'_>) -> Result<Self, Violation> {
        let kind = fields.u8()?;
        let address = fields.u64()?;
        let rkey = fields.u32()?;
        let target = match kind {
            0 => Self::Region { address, rkey, size: fields.u64()? },
            1 => {
                let slot = fields.u32()?;
                let slots = fields.u32()?;
                let slots = u16::try_from(slots).map_err(|_| Violation("staging buffer has too many slots"))?;
                Self::Staging { address, rkey, slot, slots }
            }
            _ => return Err(Violation("write target is of an unknown kind")),
        };
        match target {
            Self::Region { address, size, .. } if address.checked_add(size).is_none() => {
                Err(Violation("region address overflows"))
            }
            Self::Staging { slot: 0, .. } | Self::Staging { slots: 0, .. } => {
                Err(Violation("staging buffer has no capacity"))
            }
            // A fragment's length must fit in the `len` field of `StagedWrite`.
            Self::Staging { slot, .. } if slot > 1 << 30 => Err(Violation("staging buffer slots are too large")),
            Self::Staging { address, slot, slots, .. }
                if address.checked_add(u64::from(slot) * u64::from(slots)).is_none() =>
            {
                Err(Violation("staging buffer address overflows"))
            }
            target => Ok(target),
        }
    }
}

impl ControlMessage for Control {
    const PURPOSE: Purpose = Purpose::Verbs;

    fn encode(&self) -> Vec<u8> {
        Self::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Violation> {
        Self::decode(bytes)
    }
}

impl Control {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + ENDPOINT.max(TARGET) + 4);
        match self {
            Self::Hello(hello) => {
                out.extend([HELLO, VERSION]);
                out.extend(hello);
            }
            Self::Ports(ports) => {
                out.extend([PORTS, ports.len() as u8]);
                ports.iter().for_each(|port| port.put(&mut out));
            }
            Self::Offer { endpoint, port } => {
                out.push(OFFER);
                endpoint.put(&mut out);
                put_text(port, &mut out);
            }
            Self::Decline(reason) => {
                out.push(DECLINE);
                put_text(reason, &mut out);
            }
            Self::Reply(endpoint) => {
                out.push(REPLY);
                endpoint.put(&mut out);
            }
            Self::Ready => out.push(READY),
            Self::ReadyAck => out.push(READY_ACK),
            Self::Open { region, token } => {
                out.push(OPEN);
                out.extend(region.to_le_bytes());
                out.extend(token);
            }
            Self::Opened { region, target } => {
                out.push(OPENED);
                out.extend(region.to_le_bytes());
                target.put(&mut out);
            }
            Self::Bye { posts } => {
                out.push(BYE);
                out.extend(posts.to_le_bytes());
            }
        }
        out
    }

    /// The error describes how the message is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, Violation> {
        let mut fields = WireFields(bytes);
        let message = match fields.u8()? {
            HELLO => {
                if fields.u8()? != VERSION {
                    return Err(Violation("verbs protocol versions do not match"));
                }
                if fields.0.len() > crate::MAX_SEND {
                    return Err(Violation("handshake payload (hello) exceeds the size limit"));
                }
                Self::Hello(fields.rest().to_vec())
            }
            PORTS => match usize::from(fields.u8()?) {
                count @ ..=MAX_PORTS => {
                    Self::Ports((0..count).map(|_| OfferedPort::read(&mut fields)).collect::<Result<_, _>>()?)
                }
                _ => return Err(Violation("the peer offers too many ports")),
            },
            OFFER => Self::Offer { endpoint: Endpoint::read(&mut fields)?, port: read_text(&mut fields)? },
            DECLINE => Self::Decline(read_text(&mut fields)?),
            REPLY => Self::Reply(Endpoint::read(&mut fields)?),
            READY => Self::Ready,
            READY_ACK => Self::ReadyAck,
            OPEN => Self::Open { region: fields.u32()?, token: fields.take()? },
            OPENED => Self::Opened { region: fields.u32()?, target: Target::read(&mut fields)? },
            BYE => Self::Bye { posts: fields.u64()? },
            _ => return Err(Violation("control message is of an unknown kind")),
        };
        if !fields.rest().is_empty() {
            return Err(Violation("control message has trailing bytes"));
        }
        Ok(message)
    }
}

/// The 32-bit immediate data of an RDMA WRITE WITH IMMEDIATE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteImmediate {
    /// The caller's notification value, at most [`MAX_IMMEDIATE_NOTIFY`].
    pub notify: u32,
    /// Piggybacked receive credits, at most [`MAX_PIGGYBACK`].
    pub receives: u16,
}

const PIGGYBACK_BITS: u32 = 6;
const NOTIFY_BITS: u32 = 32 - PIGGYBACK_BITS;

/// Maximum receive credits piggybacked on one SEND or WRITE WITH IMMEDIATE.
pub const MAX_PIGGYBACK: u16 = (1 << PIGGYBACK_BITS) - 1;

/// The largest notification value that fits in the immediate data of an RDMA WRITE.
pub const MAX_IMMEDIATE_NOTIFY: u32 = (1 << NOTIFY_BITS) - 1;

impl WriteImmediate {
    #[inline]
    pub fn encode(self) -> u32 {
        debug_assert!(self.notify <= MAX_IMMEDIATE_NOTIFY && self.receives <= MAX_PIGGYBACK);
        u32::from(self.receives) << NOTIFY_BITS | self.notify
    }

    /// Cannot fail: every 32-bit value is a valid encoding.
    #[inline]
    pub fn decode(immediate: u32) -> Self {
        Self { notify: immediate & MAX_IMMEDIATE_NOTIFY, receives: (immediate >> NOTIFY_BITS) as u16 }
    }
}

/// The immediate of a SEND, which identifies its payload. `receives` is the number of receive credits returned to the
/// peer: at most [`MAX_PIGGYBACK`], except in `Credits`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendImmediate {
    /// A message fragment, followed by `rest` more bytes in later fragments.
    Fragment {
        /// At most [`MAX_SEND`](crate::MAX_SEND).
        rest: u32,
        receives: u16,
    },
    /// An explicit credit return, with no payload.
    Credits {
        receives: u16,
        /// Freed slots of the staging buffer.
        slots: u16,
    },
    /// The payload is a [`StagedWrite`] that describes the next slot of the staging buffer.
    Landed { receives: u16 },
    /// The payload is the notification of the preceding write, as a little-endian u32.
    Notified { receives: u16 },
}

const KIND_SHIFT: u32 = 30;
const VALUE_BITS: u32 = 24;
const COUNT_BITS: u32 = 12;

/// Maximum receive credits, or staging buffer slots, that one credit message returns.
pub const MAX_CREDITS: u16 = (1 << COUNT_BITS) - 1;

impl SendImmediate {
    pub fn encode(self) -> u32 {
        let prefix = |kind: u32, receives: u16| kind << KIND_SHIFT | u32::from(receives) << VALUE_BITS;
        match self {
            Self::Fragment { rest, receives } => prefix(0, receives) | rest,
            Self::Credits { receives, slots } => prefix(1, 0) | u32::from(slots) << COUNT_BITS | u32::from(receives),
            Self::Landed { receives } => prefix(2, receives),
            Self::Notified { receives } => prefix(3, receives),
        }
    }

    pub fn decode(immediate: u32) -> Result<Self, Violation> {
        let value = immediate & ((1 << VALUE_BITS) - 1);
        let receives = (immediate >> VALUE_BITS) as u16 & MAX_PIGGYBACK;
        match immediate >> KIND_SHIFT {
            0 if value as usize <= crate::MAX_SEND => Ok(Self::Fragment { rest: value, receives }),
            1 if receives == 0 => {
                let mask = u32::from(MAX_CREDITS);
                Ok(Self::Credits { receives: (value & mask) as u16, slots: (value >> COUNT_BITS) as u16 })
            }
            2 if value == 0 => Ok(Self::Landed { receives }),
            3 if value == 0 => Ok(Self::Notified { receives }),
            _ => Err(Violation("SEND has invalid immediate data")),
        }
    }
}

const _: () = assert!(VALUE_BITS + PIGGYBACK_BITS == KIND_SHIFT && 2 * COUNT_BITS == VALUE_BITS);

/// Size of an encoded [`StagedWrite`] in bytes.
pub const STAGED_WRITE_BYTES: usize = 24;

/// Describes a write fragment in the staging buffer. Slots are used in order, so the slot index is implicit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedWrite {
    pub region: u32,
    /// Destination offset in the region.
    pub offset: u64,
    pub len: u32,
    /// The write's notification; set only on its last fragment.
    pub notify: Option<u32>,
}

impl StagedWrite {
    /// Layout: region u32, len u32, offset u64, has-notification u32 (0 or 1), notification u32.
    pub fn encode(&self) -> [u8; STAGED_WRITE_BYTES] {
        let mut out = [0; STAGED_WRITE_BYTES];
        out[..4].copy_from_slice(&self.region.to_le_bytes());
        out[4..8].copy_from_slice(&self.len.to_le_bytes());
        out[8..16].copy_from_slice(&self.offset.to_le_bytes());
        out[16..20].copy_from_slice(&u32::from(self.notify.is_some()).to_le_bytes());
        out[20..].copy_from_slice(&self.notify.unwrap_or(0).to_le_bytes());
        out
    }

    /// The decoded region, offset and length are untrusted; the caller must validate them.
    pub fn decode(bytes: &[u8]) -> Result<Self, Violation> {
        let mut fields = WireFields(bytes);
        let region = fields.u32()?;
        let len = fields.u32()?;
        let offset = fields.u64()?;
        let notifies = fields.u32()?;
        let notify = fields.u32()?;
        if !fields.rest().is_empty() || notifies > 1 || (notifies == 0 && notify != 0) {
            return Err(Violation("staged write descriptor is malformed"));
        }
        Ok(Self { region, offset, len, notify: (notifies == 1).then_some(notify) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn endpoint() -> impl Strategy<Value = Endpoint> {
        let numbers = (0u32..1 << 24, 0u32..1 << 24, 8u32..13, 1u16.., 256u32..1 << 20);
        (any::<bool>(), any::<[u8; 16]>(), any::<u16>(), numbers).prop_map(|(ethernet, gid, lid, n)| Endpoint {
            ethernet,
            gid,
            lid,
            queue_pair: n.0,
            first_psn: n.1,
            mtu: 1 << n.2,
            credits: n.3,
            buffer: n.4,
        })
    }

    fn port() -> impl Strategy<Value = OfferedPort> {
        let subnet = (any::<[u8; 16]>(), 0..=128u8).prop_map(|(first, bits)| Subnet::new(first.into(), bits).unwrap());
        ("[ -~]{0,70}", any::<bool>(), any::<[u8; 16]>(), prop::collection::vec(subnet, 0..=MAX_SUBNETS))
            .prop_map(|(name, ethernet, gid, subnets)| OfferedPort { name, ethernet, gid, subnets })
    }

    fn control() -> impl Strategy<Value = Control> {
        let target = prop_oneof![
            (0..1u64 << 63, any::<u32>(), 0..1u64 << 62).prop_map(|(address, rkey, size)| Target::Region {
                address,
                rkey,
                size
            }),
            (0..1u64 << 63, any::<u32>(), 1u32..=1 << 30, 1u16..)
                .prop_map(|(address, rkey, slot, slots)| Target::Staging { address, rkey, slot, slots }),
        ];
        prop_oneof![
            prop::collection::vec(any::<u8>(), 0..100).prop_map(Control::Hello),
            prop::collection::vec(port(), 0..4).prop_map(Control::Ports),
            (endpoint(), "[ -~]{0,70}").prop_map(|(endpoint, port)| Control::Offer { endpoint, port }),
            "[ -~]{0,255}".prop_map(Control::Decline),
            endpoint().prop_map(Control::Reply),
            Just(Control::Ready),
            Just(Control::ReadyAck),
            (any::<u32>(), any::<[u8; 16]>()).prop_map(|(region, token)| Control::Open { region, token }),
            (any::<u32>(), target).prop_map(|(region, target)| Control::Opened { region, target }),
            any::<u64>().prop_map(|posts| Control::Bye { posts }),
        ]
    }

    proptest! {
        #[test]
        fn control_messages_round_trip(message in control()) {
            let bytes = message.encode();
            prop_assert_eq!(Control::decode(&bytes), Ok(message.clone()));
            let hello_may_be_shorter = matches!(message, Control::Hello(_));
            prop_assert!(hello_may_be_shorter || Control::decode(&bytes[..bytes.len() - 1]).is_err());
        }

        #[test]
        fn decoded_control_messages_encode_to_the_same_bytes(bytes in prop::collection::vec(0u8..11, 0..64)) {
            if let Ok(message) = Control::decode(&bytes) {
                prop_assert_eq!(message.encode(), bytes);
            }
        }

        #[test]
        fn send_immediate_encoding_is_unique(immediate: u32) {
            if let Ok(decoded) = SendImmediate::decode(immediate) {
                prop_assert_eq!(decoded.encode(), immediate);
            }
        }

        #[test]
        fn send_immediates_round_trip(
            rest in 0..=crate::MAX_SEND as u32,
            receives in 0..=MAX_PIGGYBACK,
            slots in 0..=MAX_CREDITS,
        ) {
            let credits = SendImmediate::Credits { receives, slots };
            for send in [SendImmediate::Fragment { rest, receives }, credits, SendImmediate::Landed { receives }, SendImmediate::Notified { receives }] {
                prop_assert_eq!(SendImmediate::decode(send.encode()), Ok(send));
            }
        }

        #[test]
        fn write_immediates_round_trip(notify in 0..=MAX_IMMEDIATE_NOTIFY, receives in 0..=MAX_PIGGYBACK, immediate: u32) {
            let write = WriteImmediate { notify, receives };
            prop_assert_eq!(WriteImmediate::decode(write.encode()), write);
            prop_assert_eq!(WriteImmediate::decode(immediate).encode(), immediate);
        }

        #[test]
        fn staged_writes_round_trip(region: u32, offset: u64, len: u32, notify: Option<u32>) {
            let staged = StagedWrite { region, offset, len, notify };
            prop_assert_eq!(StagedWrite::decode(&staged.encode()), Ok(staged));
            prop_assert!(StagedWrite::decode(&staged.encode()[1..]).is_err());
        }
    }
}
