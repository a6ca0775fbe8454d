//! The addresses of a port: its LID, GID table and P_Key table.

use std::net::Ipv4Addr;

use distkv_fabric::verbs::sys::*;

/// Lengths of the GID table and the P_Key table.
pub const GIDS: usize = 8;
pub const PKEYS: usize = 4;

/// The P_Key of the default partition.
const DEFAULT: u16 = 0xffff;

#[derive(Clone, Copy)]
pub struct Names {
    /// 0 means that the link layer is Ethernet, which is the default.
    pub lid: u16,
    pub gids: [ibv_gid; GIDS],
    pub pkeys: [u16; PKEYS],
}

impl Names {
    /// Returns the initial addresses of a device.
    pub fn of(device: usize) -> Self {
        let mut names = Self { lid: 0, gids: [ibv_gid::default(); GIDS], pkeys: [0; PKEYS] };
        names.move_gid(device, 0);
        names.add_pkey(0, DEFAULT);
        names
    }

    /// Clears the GID table and stores one GID, derived from `device` and `index`, at `index`.
    pub fn move_gid(&mut self, device: usize, place: usize) {
        self.gids = [ibv_gid::default(); GIDS];
        let address = Ipv4Addr::new(192, 0, 2, (1 + device + 16 * place) as u8);
        self.gids[place].raw = address.to_ipv6_mapped().octets();
    }

    /// Resets the P_Key table to the default key, then stores `pkey` at `index`.
    pub fn add_pkey(&mut self, place: usize, pkey: u16) {
        self.pkeys = [DEFAULT, 0, 0, 0];
        self.pkeys[place] = pkey;
    }

    /// Returns the GID at `index`, or `None` if the entry is empty.
    pub fn gid(&self, place: u8) -> Option<ibv_gid> {
        self.gids.get(usize::from(place)).copied().filter(|gid| *gid != ibv_gid::default())
    }

    /// Returns the P_Key at `index`, or `None` if the entry is empty.
    pub fn pkey(&self, place: u16) -> Option<u16> {
        self.pkeys.get(usize::from(place)).copied().filter(|pkey| pkey & 0x7fff != 0)
    }

    /// Returns true if the address vector is valid on this port: LID-routed on InfiniBand, or with a source GID.
    pub fn can_send(&self, ah: &ibv_ah_attr) -> bool {
        let without = self.lid != 0 && ah.is_global == 0;
        without || (ah.is_global == 1 && self.gid(ah.grh.sgid_index).is_some())
    }
}

/// Two P_Keys match if they name the same partition and at least one has full membership.
pub fn talk(one: u16, other: u16) -> bool {
    (one ^ other) & 0x7fff == 0 && (one | other) & 0x8000 != 0
}
