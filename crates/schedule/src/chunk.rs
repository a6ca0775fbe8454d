//! The prompt tokens that a step takes beside decodes: as few as are efficient and keep up with the backlog.
//! [`step_time`](super::step_time) may allow fewer.

use crate::tuning::chunks::{LIGHT_STEPS, MAX_COUNTED_PROMPTS, PROMPT_TOKENS};

#[derive(Debug)]
pub struct Chunk {
    /// The full chunk.
    most: usize,
    /// See [`SchedulerConfig::free_rows`](super::interface::SchedulerConfig::free_rows).
    free: usize,
    light: Option<usize>,
    /// Steps in flight. They share the decodes.
    pub stages: usize,
}

impl Chunk {
    pub fn new(most: usize, free: usize) -> Self {
        Self { most, free, light: None, stages: 1 }
    }

    /// With [light steps](super::interface::SchedulerConfig::light_rows) of this size.
    pub fn light(self, light: Option<usize>) -> Self {
        Self { light, ..self }
    }

    /// The prefill tokens to compute alongside `running` decodes, when `waiting` prompts have `left` tokens to go.
    ///
    /// Steps are multiples of `free` rows, because the device pads others, and from that size on a row costs about as
    /// much as in a full chunk. Each decode is accompanied by 8 prefill tokens; with fewer, prompts that are longer
    /// than their completions would pile up. If at least half as many prompts wait as sequences decode, prefill gets a
    /// full chunk, which delays the decodes once instead of in dozens of steps.
    pub fn budget(&self, running: usize, waiting: usize, left: usize) -> usize {
        let free = self.free;
        let most = self.most;
        if free == 0 {
            return most;
        }
        let steady = (9 * running + free / 2) / free;
        let counted = left.min(waiting.max(MAX_COUNTED_PROMPTS) * PROMPT_TOKENS);
        let burst = (running + (left / free).saturating_mul(counted) / PROMPT_TOKENS) / free;
        let prefill_first =
            if waiting > 1 && 2 * waiting >= running * self.stages { (running + most) / free } else { 0 };
        let least = self.light.filter(|light| left <= LIGHT_STEPS * light).unwrap_or(free);
        let rows = steady.max(burst).max(prefill_first).saturating_mul(free).max(least).saturating_sub(running);
        if rows <= most {
            return rows;
        }
        let whole = ((running + most) / free * free).saturating_sub(running);
        if whole >= most / 2 { whole } else { most }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_prompts_alongside_few_decodes_take_light_steps() {
        let chunk = Chunk::new(4096, 256).light(Some(128));
        assert_eq!([1, 14, 15, 200].map(|running| running + chunk.budget(running, 1, 1000)), [128, 128, 256, 1792]);
        assert_eq!([2048, 2049].map(|left| chunk.budget(8, 1, left)), [120, 248]);
        assert_eq!(chunk.budget(4, 2, 2000), 4092, "a burst still comes first");
    }

    #[test]
    fn prefill_fills_mixed_steps_to_an_efficient_size() {
        let chunk = Chunk::new(4096, 256);
        assert_eq!([1, 32, 64, 128, 256].map(|running| chunk.budget(running, 1, 0)), [255, 224, 448, 1152, 2048]);
        // Steps grow with the backlog.
        assert_eq!([6, 16, 24].map(|waiting| 50 + chunk.budget(50, waiting, waiting * 1000)), [512, 1024, 2048]);
        assert_eq!([6000, 24_000, 48_000, 240_000].map(|left| 1 + chunk.budget(1, 1, left)), [256, 512, 1280, 4096]);
        assert_eq!(chunk.budget(32, 1, usize::MAX), 4064);
        assert_eq!([1, 2, 4, 5].map(|waiting| chunk.budget(10, waiting, 1000)), [246, 246, 246, 4086]);
        assert_eq!(Chunk::new(4096, 0).budget(1, 1, 0), 4096);
        assert_eq!(Chunk::new(64, 256).budget(1, 1, 0), 64, "not more than was asked for");
        // Prefill progresses with any number of decodes.
        for (most, free) in [(4096, 256), (256, 256), (64, 256), (256, 32), (32, 32), (16, 32)] {
            let chunk = Chunk::new(most, free);
            let rows =
                (1..1000).flat_map(|running| [1, running, 2000].map(|waiting| chunk.budget(running, waiting, 10)));
            let (least, greatest) =
                rows.fold((most, 0), |(least, greatest), rows| (least.min(rows), greatest.max(rows)));
            assert!(least >= most.min(free) / 2 && greatest <= most, "{most}, {free}: {least} to {greatest}");
        }
    }
}
