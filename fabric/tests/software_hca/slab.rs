//! A generational slab that maps handles to verbs objects.

use std::collections::VecDeque;

/// Handles have 24 bits: a 16-bit slot index and an 8-bit generation above it, which delays the reuse of a freed
/// handle. Handles 0 to 0xff are never issued.
pub struct Slab<T> {
    slots: Vec<(u8, Option<T>)>,
    free: VecDeque<u16>,
    len: usize,
}

/// Number of unused slots at the start, so that no handle equals a special value (QP 0, QP 1, key 0).
const RESERVED: usize = 0x100;

fn split(handle: u32) -> (usize, u8) {
    ((handle & 0xffff) as usize, (handle >> 16) as u8)
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { slots: (0..RESERVED).map(|_| (0, None)).collect(), free: VecDeque::new(), len: 0 }
    }
}

impl<T> Slab<T> {
    /// Inserts the object that `make` builds from the new handle. Returns `None` if the slab is full.
    pub fn insert(&mut self, make: impl FnOnce(u32) -> T) -> Option<u32> {
        let index = match self.free.pop_front() {
            Some(index) => usize::from(index),
            None if self.slots.len() <= usize::from(u16::MAX) => {
                self.slots.push((0, None));
                self.slots.len() - 1
            }
            None => return None,
        };
        let (generation, object) = &mut self.slots[index];
        let handle = u32::from(*generation) << 16 | index as u32;
        *object = Some(make(handle));
        self.len += 1;
        Some(handle)
    }

    pub fn get(&self, handle: u32) -> Option<&T> {
        let (index, generation) = split(handle);
        self.slots.get(index).filter(|(g, _)| *g == generation)?.1.as_ref()
    }

    pub fn get_mut(&mut self, handle: u32) -> Option<&mut T> {
        let (index, generation) = split(handle);
        self.slots.get_mut(index).filter(|(g, _)| *g == generation)?.1.as_mut()
    }

    pub fn remove(&mut self, handle: u32) -> Option<T> {
        let (index, generation) = split(handle);
        let (g, object) = self.slots.get_mut(index).filter(|(g, _)| *g == generation)?;
        let object = object.take()?;
        *g = g.wrapping_add(1);
        self.free.push_back(index as u16);
        self.len -= 1;
        Some(object)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Iterates over `(handle, object)` pairs.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        let handle = |index: usize, generation: u8| u32::from(generation) << 16 | index as u32;
        self.slots.iter().enumerate().filter_map(move |(i, (g, o))| o.as_ref().map(|o| (handle(i, *g), o)))
    }
}
