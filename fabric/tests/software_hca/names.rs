//! What a device's port goes by: its LID, GIDs and P_Keys.

use std::net::Ipv4Addr;

use distkv_fabric::verbs::sys::*;

/// Places in the tables of GIDs and of P_Keys.
pub const GIDS: usize = 8;
pub const PKEYS: usize = 4;

/// The partition that every port is in.
const DEFAULT: u16 = 0xffff;

#[derive(Clone, Copy)]
pub struct Names {
    /// 0 on Ethernet, which the port is on unless it gets a LID.
    pub lid: u16,
    pub gids: [ibv_gid; GIDS],
    pub pkeys: [u16; PKEYS],
}

impl Names {
    /// Those that a device begins with.
    pub fn of(device: usize) -> Self {
        let mut names = Self { lid: 0, gids: [ibv_gid::default(); GIDS], pkeys: [0; PKEYS] };
        names.move_gid(device, 0);
        names.add_pkey(0, DEFAULT);
        names
    }

    /// Another address, at another place of the table, in place of all others.
    pub fn move_gid(&mut self, device: usize, place: usize) {
        self.gids = [ibv_gid::default(); GIDS];
        let address = Ipv4Addr::new(192, 0, 2, (1 + device + 16 * place) as u8);
        self.gids[place].raw = address.to_ipv6_mapped().octets();
    }

    /// The default partition, and at this place another.
    pub fn add_pkey(&mut self, place: usize, pkey: u16) {
        self.pkeys = [DEFAULT, 0, 0, 0];
        self.pkeys[place] = pkey;
    }

    /// The GID at a place that a queue pair names, if it is in use.
    pub fn gid(&self, place: u8) -> Option<ibv_gid> {
        self.gids.get(usize::from(place)).copied().filter(|gid| *gid != ibv_gid::default())
    }

    /// The P_Key at a place that a queue pair names, if there is one.
    pub fn pkey(&self, place: u16) -> Option<u16> {
        self.pkeys.get(usize::from(place)).copied().filter(|pkey| pkey & 0x7fff != 0)
    }

    /// Can a queue pair with this address vector send from here?
    pub fn can_send(&self, ah: &ibv_ah_attr) -> bool {
        let without = self.lid != 0 && ah.is_global == 0;
        without || (ah.is_global == 1 && self.gid(ah.grh.sgid_index).is_some())
    }
}

/// Do two P_Keys let their holders talk? Of one partition, and one a full member.
pub fn talk(one: u16, other: u16) -> bool {
    (one ^ other) & 0x7fff == 0 && (one | other) & 0x8000 != 0
}
