//! The prefill budget of a step that also decodes, which bounds inter-token latency.
//!
//! The cost of a prefill token depends on the device and grows with its position, so each chunk is sized from the time
//! of the previous one.

use std::time::Duration;

use crate::tuning::chunks::{LIGHT_STEPS, MAX_COUNTED_PROMPTS, MAX_GROWTH, MIN_ROWS, PROMPT_TOKENS};

#[derive(Debug)]
pub struct Chunk {
    /// Target step time in ns.
    longest: Option<f64>,
    /// The full chunk, and the part of it that meets the target.
    most: f64,
    rows: f64,
    /// See [`SchedulerConfig::free_rows`](super::interface::SchedulerConfig::free_rows).
    free: usize,
    light: Option<usize>,
    /// Steps in flight. They share the decodes, and each is observed only after as many more were sized.
    pub stages: usize,
}

impl Chunk {
    /// Chunks of up to `most` tokens, and steps of up to `longest` if given.
    pub fn new(longest: Option<Duration>, most: usize, free: usize) -> Self {
        let (longest, most) = (longest.map(|longest| longest.as_nanos() as f64), most as f64);
        let rows = if longest.is_some() { most.min(4.0 * MIN_ROWS) } else { most };
        Self { longest, most, rows, free, light: None, stages: 1 }
    }

    /// With [light steps](super::interface::SchedulerConfig::light_rows) of this size.
    pub fn light(self, light: Option<usize>) -> Self {
        Self { light, ..self }
    }

    /// The most prefill tokens that meet the latency target.
    pub fn rows(&self) -> usize {
        self.rows as usize
    }

    /// The prefill tokens to compute alongside `running` decodes, when `waiting` prompts have `left` tokens to go.
    ///
    /// Steps are multiples of `free` rows, because the device pads others, and from that size on a row costs about as
    /// much as in a full chunk. Each decode is accompanied by 8 prefill tokens; with fewer, prompts that are longer
    /// than their completions would pile up. If at least half as many prompts wait as sequences decode, prefill gets a
    /// full chunk, which delays the decodes once instead of in dozens of steps.
    pub fn budget(&self, running: usize, waiting: usize, left: usize) -> usize {
        let (free, most) = (self.free, self.rows());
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

    /// A step with `rows` prefill tokens took `took` ns, and would have taken `without` ns without them.
    pub fn observe(&mut self, rows: usize, took: f64, without: f64) {
        let (Some(longest), rows) = (self.longest, rows as f64) else { return };
        if rows == 0.0 || (rows < self.rows / 2.0 && took <= longest) {
            // Too few rows for an estimate.
            return;
        }
        let each = (took - without).max(took / 100.0) / rows;
        let fits = (longest - without).max(0.0) / each;
        let growth = 1.0 + (MAX_GROWTH - 1.0) / self.stages as f64;
        self.rows = fits.min(self.rows.max(rows) * growth).max(MIN_ROWS).min(self.most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: f64 = 1e6;

    /// A step of a GPU: reading the weights takes 4 ms, in which 300 tokens are computed;
    /// 1,000 tokens of context add 2 µs to each.
    fn step(rows: usize, context: usize) -> f64 {
        (rows as f64 * (13e3 + 2.0 * context as f64)).max(4.0 * MS)
    }

    #[test]
    fn steps_converge_to_the_target() {
        for limit in [10, 25, 50] {
            let mut chunk = Chunk::new(Some(Duration::from_millis(limit)), 4096, 0);
            let (mut context, mut longest) = (0, 0.0f64);
            let mut last = 0.0;
            for _ in 0..60 {
                let rows = chunk.rows();
                last = step(rows, context);
                longest = longest.max(last);
                chunk.observe(rows, last, 4.0 * MS);
                context += rows;
            }
            let limit = limit as f64 * MS;
            assert!(longest < 1.5 * limit, "{longest} of {limit}");
            assert!((0.8 * limit..1.1 * limit).contains(&last), "{last} of {limit}");
        }
    }

    #[test]
    fn steps_converge_although_stages_delay_the_observations() {
        let mut chunk = Chunk { stages: 8, ..Chunk::new(Some(Duration::from_millis(10)), 4096, 0) };
        let mut in_flight = std::collections::VecDeque::new();
        for _ in 0..200 {
            in_flight.push_back(chunk.rows());
            assert!(step(chunk.rows(), 0) < 12.0 * MS, "{} rows", chunk.rows());
            if in_flight.len() == 8
                && let Some(rows) = in_flight.pop_front()
            {
                chunk.observe(rows, step(rows, 0), 4.0 * MS);
            }
        }
        assert!(step(chunk.rows(), 0) > 8.0 * MS, "{} rows", chunk.rows());
    }

    #[test]
    fn prefill_progresses_under_an_unreachable_target() {
        let mut chunk = Chunk::new(Some(Duration::from_millis(1)), 256, 0);
        for _ in 0..10 {
            chunk.observe(chunk.rows(), 30.0 * MS, 20.0 * MS);
        }
        assert_eq!(chunk.rows(), 16);
    }

    #[test]
    fn without_a_limit_chunks_are_whole() {
        let mut chunk = Chunk::new(None, 256, 0);
        chunk.observe(256, 1e12, 0.0);
        assert_eq!(chunk.rows(), 256);
    }

    #[test]
    fn a_short_last_chunk_does_not_change_the_estimate() {
        let mut chunk = Chunk::new(Some(Duration::from_millis(50)), 4096, 0);
        (0..40).for_each(|_| chunk.observe(chunk.rows(), step(chunk.rows(), 0), 4.0 * MS));
        let rows = chunk.rows();
        chunk.observe(3, 4.5 * MS, 4.0 * MS);
        assert_eq!(chunk.rows(), rows);
    }

    #[test]
    fn short_prompts_alongside_few_decodes_take_light_steps() {
        let chunk = Chunk::new(None, 4096, 256).light(Some(128));
        assert_eq!([1, 14, 15, 200].map(|running| running + chunk.budget(running, 1, 1000)), [128, 128, 256, 1792]);
        assert_eq!([2048, 2049].map(|left| chunk.budget(8, 1, left)), [120, 248]);
        assert_eq!(chunk.budget(4, 2, 2000), 4092, "a burst still comes first");
    }

    #[test]
    fn prefill_fills_mixed_steps_to_an_efficient_size() {
        let chunk = Chunk::new(None, 4096, 256);
        assert_eq!([1, 32, 64, 128, 256].map(|running| chunk.budget(running, 1, 0)), [255, 224, 448, 1152, 2048]);
        // Steps grow with the backlog.
        assert_eq!([6, 16, 24].map(|waiting| 50 + chunk.budget(50, waiting, waiting * 1000)), [512, 1024, 2048]);
        assert_eq!([6000, 24_000, 48_000, 240_000].map(|left| 1 + chunk.budget(1, 1, left)), [256, 512, 1280, 4096]);
        assert_eq!(chunk.budget(32, 1, usize::MAX), 4064);
        assert_eq!([1, 2, 4, 5].map(|waiting| chunk.budget(10, waiting, 1000)), [246, 246, 246, 4086]);
        assert_eq!(Chunk::new(None, 4096, 0).budget(1, 1, 0), 4096);
        assert_eq!(Chunk::new(None, 64, 256).budget(1, 1, 0), 64, "not more than was asked for");
        // Prefill progresses with any number of decodes.
        for (most, free) in [(4096, 256), (256, 256), (64, 256), (256, 32), (32, 32), (16, 32)] {
            let chunk = Chunk::new(None, most, free);
            let rows =
                (1..1000).flat_map(|running| [1, running, 2000].map(|waiting| chunk.budget(running, waiting, 10)));
            let (least, greatest) =
                rows.fold((most, 0), |(least, greatest), rows| (least.min(rows), greatest.max(rows)));
            assert!(least >= most.min(free) / 2 && greatest <= most, "{most}, {free}: {least} to {greatest}");
        }
    }
}
