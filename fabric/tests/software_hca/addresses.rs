//! The addresses of a port: its LID, GID table and P_Key table.

use std::net::Ipv4Addr;

use distkv_fabric::verbs::sys::*;

/// Lengths of the GID table and the P_Key table.
pub const GIDS: usize = 8;
pub const PKEYS: usize = 4;

/// The P_Key of the default partition.
const DEFAULT: u16 = 0xffff;

#[derive(Clone, Copy)]
pub struct Addresses {
    /// 0 means that the link layer is Ethernet, which is the default.
    pub lid: u16,
    pub gids: [ibv_gid; GIDS],
    pub pkeys: [u16; PKEYS],
}

impl Addresses {
    /// Returns the initial addresses of a device.
    pub fn initial(device: usize) -> Self {
        let mut addresses = Self { lid: 0, gids: [ibv_gid::default(); GIDS], pkeys: [0; PKEYS] };
        addresses.move_gid(device, 0);
        addresses.add_pkey(0, DEFAULT);
        addresses
    }

    /// Clears the GID table and stores one GID, derived from `device` and `index`, at `index`.
    pub fn move_gid(&mut self, device: usize, index: usize) {
        self.gids = [ibv_gid::default(); GIDS];
        let address = Ipv4Addr::new(192, 0, 2, (1 + device + 16 * index) as u8);
        self.gids[index].raw = address.to_ipv6_mapped().octets();
    }

    /// Resets the P_Key table to the default key, then stores `pkey` at `index`.
    pub fn add_pkey(&mut self, index: usize, pkey: u16) {
        self.pkeys = [DEFAULT, 0, 0, 0];
        self.pkeys[index] = pkey;
    }

    /// Returns the GID at `index`, or `None` if the entry is empty.
    pub fn gid(&self, index: u8) -> Option<ibv_gid> {
        self.gids.get(usize::from(index)).copied().filter(|gid| *gid != ibv_gid::default())
    }

    /// Returns the P_Key at `index`, or `None` if the entry is empty.
    pub fn pkey(&self, index: u16) -> Option<u16> {
        self.pkeys.get(usize::from(index)).copied().filter(|pkey| pkey & 0x7fff != 0)
    }

    /// Returns true if the address vector is valid on this port: LID-routed on InfiniBand, or with a source GID.
    pub fn can_send(&self, ah: &ibv_ah_attr) -> bool {
        let lid_routed = self.lid != 0 && ah.is_global == 0;
        lid_routed || (ah.is_global == 1 && self.gid(ah.grh.sgid_index).is_some())
    }
}

/// Two P_Keys match if they name the same partition and at least one has full membership.
pub fn pkeys_match(one: u16, other: u16) -> bool {
    (one ^ other) & 0x7fff == 0 && (one | other) & 0x8000 != 0
}
