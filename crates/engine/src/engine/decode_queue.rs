//! Decides which images are decoded, and keeps the results until the tower takes them.

/// `K` identifies an image, and `T` is a result.
pub(super) struct DecodeQueue<K, T> {
    /// The sum of the shares of all entries stays within this.
    capacity: usize,
    /// In the order of their start.
    entries: Vec<Entry<K, T>>,
}

struct Entry<K, T> {
    key: K,
    share: usize,
    /// `None` while the image is being decoded.
    result: Option<T>,
}

impl<K: Copy + PartialEq, T> DecodeQueue<K, T> {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, entries: Vec::new() }
    }

    pub fn has(&self, key: K) -> bool {
        self.entries.iter().any(|entry| entry.key == key)
    }

    /// Returns true if the image fits, and the caller is to decode it. It may displace results that `can_drop`.
    pub fn start(&mut self, key: K, share: usize, can_drop: impl Fn(K) -> bool) -> bool {
        while self.entries.iter().map(|entry| entry.share).sum::<usize>() + share > self.capacity {
            let Some(at) = self.entries.iter().rposition(|it| it.result.is_some() && can_drop(it.key)) else {
                return false;
            };
            self.entries.remove(at);
        }
        self.entries.push(Entry { key, share, result: None });
        true
    }

    pub fn finish(&mut self, key: K, result: T) {
        self.entries.iter_mut().find(|entry| entry.key == key).expect("the image was started").result = Some(result);
    }

    /// Takes the oldest result that `is_wanted`.
    pub fn take(&mut self, is_wanted: impl Fn(K) -> bool) -> Option<(K, T)> {
        let at = self.entries.iter().position(|entry| entry.result.is_some() && is_wanted(entry.key))?;
        let Entry { key, result, .. } = self.entries.remove(at);
        Some((key, result?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_decoded_side_by_side_within_the_capacity() {
        let mut queue = DecodeQueue::new(4);
        let started = [('a', 1), ('b', 2), ('c', 2), ('d', 1)].map(|(key, share)| queue.start(key, share, |_| true));
        assert_eq!(started, [true, true, false, true]);
        assert_eq!(queue.take(|_| true), None);
        "dba".chars().for_each(|key| queue.finish(key, ()));
        assert!(!queue.start('e', 1, |_| false));
        assert!(queue.start('e', 1, |key| key != 'd') && !queue.has('b'));
        assert_eq!([(); 3].map(|()| queue.take(|_| true)), [Some(('a', ())), Some(('d', ())), None]);
        // An image that takes all of the capacity waits for the others.
        assert!(!queue.start('f', 4, |_| true));
        queue.finish('e', ());
        assert!(queue.start('f', 4, |_| true));
    }
}
