//! A transport's table of registered regions, and the checks on every access to them.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use crate::key::{Issuer, Key, Token};
use crate::{Access, Error, GpuRange, Memory, RegionId, RemoteKey, Result};

struct Region {
    backing: Backing,
    access: Access,
    token: Token,
}

enum Backing {
    Bytes(Bytes),
    /// An opaque file descriptor that is passed on to peers.
    File(OwnedFd),
}

/// Memory that can be registered with a NIC.
#[derive(Clone)]
pub(crate) enum Bytes {
    Host(Arc<Memory>),
    /// The CPU never reads or writes this memory.
    Gpu(Arc<dyn GpuRange>),
}

impl Bytes {
    fn len(&self) -> u64 {
        match self {
            Self::Host(memory) => memory.len() as u64,
            Self::Gpu(memory) => memory.bytes() as u64,
        }
    }
}

impl Region {
    fn memory(&self) -> Result<&Arc<Memory>> {
        match &self.backing {
            Backing::Bytes(Bytes::Host(memory)) => Ok(memory),
            Backing::Bytes(Bytes::Gpu(_)) | Backing::File(_) => Err(protocol("region is not host memory")),
        }
    }

    /// Size in bytes; 0 for an opaque file descriptor.
    fn len(&self) -> u64 {
        match &self.backing {
            Backing::Bytes(bytes) => bytes.len(),
            Backing::File(_) => 0,
        }
    }
}

/// Registered regions, indexed by id. Ids are never reused.
#[derive(Default)]
pub(crate) struct Regions {
    slots: Vec<Option<Region>>,
}

impl Regions {
    pub fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Result<RegionId> {
        self.add(Backing::Bytes(Bytes::Host(Arc::clone(memory))), access)
    }

    pub fn register_gpu(&mut self, memory: &Arc<dyn GpuRange>, access: Access) -> Result<RegionId> {
        self.add(Backing::Bytes(Bytes::Gpu(Arc::clone(memory))), access)
    }

    /// Registers a file descriptor that any peer with the key may fetch.
    pub fn offer(&mut self, file: OwnedFd) -> Result<RegionId> {
        self.add(Backing::File(file), Access::RemoteWrite)
    }

    fn add(&mut self, backing: Backing, access: Access) -> Result<RegionId> {
        let id = u32::try_from(self.slots.len()).map_err(|_| Error::os("registering memory", "out of region ids"))?;
        let token = Token::random()?;
        self.slots.push(Some(Region { backing, access, token }));
        Ok(RegionId(id))
    }

    pub fn deregister(&mut self, id: RegionId) -> Result<()> {
        match self.slots.get_mut(id.0 as usize).and_then(Option::take) {
            Some(_) => Ok(()),
            None => Err(Error::UnknownRegion(id)),
        }
    }

    fn get(&self, id: RegionId) -> Result<&Region> {
        match self.slots.get(id.0 as usize) {
            Some(Some(region)) => Ok(region),
            _ => Err(Error::UnknownRegion(id)),
        }
    }

    pub fn key(&self, id: RegionId, maker: Issuer) -> Result<RemoteKey> {
        let region = self.get(id)?;
        if matches!(region.access, Access::LocalOnly) {
            return Err(Error::NotExported(id));
        }
        Ok(Key { region: id.0, size: region.len(), token: region.token }.encode(maker))
    }

    /// Iterates over the host and GPU memory regions.
    pub fn iter(&self) -> impl Iterator<Item = (RegionId, &Bytes, &Access)> {
        let numbered = (0..).map(RegionId).zip(&self.slots);
        numbered.filter_map(|(id, region)| match region {
            Some(Region { backing: Backing::Bytes(bytes), access, .. }) => Some((id, bytes, access)),
            _ => None,
        })
    }

    /// The file descriptor behind a region that a peer was granted, and the size of its memory (0 if opaque).
    pub fn file(&self, region: u32) -> Result<(BorrowedFd<'_>, u64)> {
        Ok(match &self.get(RegionId(region))?.backing {
            Backing::Bytes(Bytes::Host(memory)) => (memory.file(), memory.len() as u64),
            Backing::Bytes(Bytes::Gpu(_)) => return Err(protocol("cannot share a GPU region as a file")),
            Backing::File(file) => (file.as_fd(), 0),
        })
    }

    /// Checks that a range of host or GPU memory can be the source of a write.
    pub fn check_source(&self, id: RegionId, offset: u64, len: u64) -> Result<()> {
        let size = self.get(id)?.len();
        offset.checked_add(len).filter(|end| *end <= size).map(drop).ok_or(Error::OutOfRange { offset, len, size })
    }

    /// Checks the source range of a local write and returns its memory.
    pub fn source(&self, id: RegionId, offset: u64, len: u64) -> Result<&Arc<Memory>> {
        let memory = self.get(id)?.memory()?;
        let size = memory.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > size) {
            return Err(Error::OutOfRange { offset, len, size });
        }
        Ok(memory)
    }

    /// Checks the source range of a local write from GPU memory and returns that memory.
    pub fn gpu_source(&self, id: RegionId, offset: u64, len: u64) -> Result<&Arc<dyn GpuRange>> {
        let region = self.get(id)?;
        let Backing::Bytes(Bytes::Gpu(memory)) = &region.backing else { return Err(Error::UnknownRegion(id)) };
        match offset.checked_add(len).is_none_or(|end| end > region.len()) {
            true => Err(Error::OutOfRange { offset, len, size: region.len() }),
            false => Ok(memory),
        }
    }

    /// Checks the token and range of an incoming write to GPU memory. Write guards are not consulted.
    pub fn gpu_target(&self, region: u32, token: &Token, offset: u64, len: u64) -> Result<&Arc<dyn GpuRange>> {
        let region = self.exported_region(region, token)?;
        match &region.backing {
            Backing::Bytes(Bytes::Gpu(memory)) if offset.checked_add(len).is_some_and(|end| end <= region.len()) => {
                Ok(memory)
            }
            _ => Err(protocol("write to a range outside the region")),
        }
    }

    /// Checks that `token` grants access to the region, and returns its size. Works for host and GPU memory.
    pub fn exported_len(&self, region: u32, token: &Token) -> Result<u64> {
        self.exported_region(region, token).map(Region::len)
    }

    /// Checks that `token` grants access to the region, before its file descriptor is passed to a peer.
    pub fn check_access(&self, region: u32, token: &Token) -> Result<()> {
        self.exported_region(region, token).map(drop)
    }

    pub fn is_guarded(&self, region: u32) -> bool {
        self.get(RegionId(region)).is_ok_and(|r| matches!(r.access, Access::Guarded(_)))
    }

    fn exported_region(&self, region: u32, token: &Token) -> Result<&Region> {
        match self.get(RegionId(region)) {
            Ok(r) if matches!(r.access, Access::LocalOnly) => Err(protocol("write to a local-only region")),
            Ok(r) if !r.token.matches(token) => Err(protocol("write with a forged key")),
            Ok(r) => Ok(r),
            Err(_) => Err(protocol("write to an unknown or deregistered region")),
        }
    }

    /// Checks an incoming write (token, range, guard) from the peer that connected with `hello`, and returns the target
    /// memory.
    pub fn target(&self, region: u32, token: &Token, offset: u64, len: u64, hello: &[u8]) -> Result<&Arc<Memory>> {
        let region = self.exported_region(region, token)?;
        let memory = region.memory()?;
        if offset.checked_add(len).is_none_or(|end| end > memory.len() as u64) {
            return Err(protocol("write to a range outside the region"));
        }
        if let Access::Guarded(guard) = &region.access
            && !guard.may_write(hello, offset, len)
        {
            return Err(protocol("write to a range that the write guard rejects"));
        }
        Ok(memory)
    }

    /// The target memory of an already validated write, if the region is still registered. Called before each chunk of
    /// a payload that arrives in several chunks.
    pub fn validated_target(&self, region: u32) -> Result<&Arc<Memory>> {
        match self.get(RegionId(region)) {
            Ok(r) => r.memory(),
            Err(_) => Err(protocol("write to a region that was deregistered during the transfer")),
        }
    }
}

fn protocol(what: &str) -> Error {
    Error::Protocol(what.into())
}
