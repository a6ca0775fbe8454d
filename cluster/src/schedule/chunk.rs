//! How many tokens of prompts a step may compute beside running answers, so that these
//! do not wait longer than they may for their next token.
//!
//! What a token of a prompt costs depends on the device, and grows with what lies before
//! it. So it is learnt from step to step: the next chunk is as long as the last one says
//! that it may be.

use std::time::Duration;

/// Fewest tokens: a prompt goes on whatever the limit is.
const LEAST: f64 = 16.0;
/// A chunk is at most so much longer than any before it: what is cheap for few tokens, as
/// long as reading the weights takes longer, is not for many.
const GROWTH: f64 = 1.25;

/// A crowd is counted in prompts of so many tokens. For each of them a step computes one in `free` of all waiting
/// tokens: a few prompts hardly hold answers up, and a crowd of them is soon done.
const PROMPT: usize = 1000;
/// A crowd counts for no more prompts than wait, or than these: a few long ones are no crowd, but must end too.
const FEW: usize = 8;
/// Light steps are taken only where so many compute all that waits: a long prompt would lose too much time in them.
const LIGHT_STEPS: usize = 16;

/// The length of chunks. See the module's page.
#[derive(Debug)]
pub struct Chunk {
    /// Longest step with running answers, nanoseconds.
    longest: Option<f64>,
    most: f64,
    rows: f64,
    /// See [`SchedulerConfig::free_rows`](super::scheduler::SchedulerConfig::free_rows).
    free: usize,
    light: Option<usize>,
}

impl Chunk {
    /// Chunks of up to `most` tokens, and steps of up to `longest` where one is given.
    pub fn new(longest: Option<Duration>, most: usize, free: usize) -> Self {
        let (longest, most) = (longest.map(|longest| longest.as_nanos() as f64), most as f64);
        let rows = if longest.is_some() { most.min(4.0 * LEAST) } else { most };
        Self { longest, most, rows, free, light: None }
    }

    /// With [light steps](super::scheduler::SchedulerConfig::light_rows) of so many rows.
    pub fn light(self, light: Option<usize>) -> Self {
        Self { light, ..self }
    }

    /// Tokens of prompts that the next step may have beside running answers.
    pub fn rows(&self) -> usize {
        self.rows as usize
    }

    /// As many of them as are worth computing beside `running` answers, where `waiting` prompts have
    /// `left` still to be computed.
    ///
    /// With `free` rows in all, one costs about as much as with thousands, but the answers'
    /// tokens come with them for little, and none of them waits long. There are 8 for each
    /// answer: with fewer, prompts longer than their answers would pile up. Steps have a multiple
    /// of that many rows: a device would fill others up. Where half as many wait as have answers, they
    /// come first: the answers are held up once, and not for dozens of steps. Where nothing calls for even
    /// `free` rows, a light step does.
    pub fn beside(&self, running: usize, waiting: usize, left: usize) -> usize {
        let (free, most) = (self.free, self.rows());
        if free == 0 {
            return most;
        }
        let usual = (9 * running + free / 2) / free;
        let counted = left.min(waiting.max(FEW) * PROMPT);
        let crowd = (running + (left / free).saturating_mul(counted) / PROMPT) / free;
        let first = if waiting > 1 && 2 * waiting >= running { (running + most) / free } else { 0 };
        let least = self.light.filter(|light| left <= LIGHT_STEPS * light).unwrap_or(free);
        let rows = usual.max(crowd).max(first).saturating_mul(free).max(least).saturating_sub(running);
        if rows <= most {
            return rows;
        }
        let whole = ((running + most) / free * free).saturating_sub(running);
        if whole >= most / 2 { whole } else { most }
    }

    /// A step with `rows` tokens of prompts took `took` nanoseconds; without them it would
    /// have taken `without`.
    pub fn observe(&mut self, rows: usize, took: f64, without: f64) {
        let (Some(longest), rows) = (self.longest, rows as f64) else { return };
        if rows == 0.0 || (rows < self.rows / 2.0 && took <= longest) {
            // Too few to tell.
            return;
        }
        let each = (took - without).max(took / 100.0) / rows;
        let fits = (longest - without).max(0.0) / each;
        self.rows = fits.min(self.rows.max(rows) * GROWTH).max(LEAST).min(self.most);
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
    fn steps_become_as_long_as_they_may_be() {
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
    fn a_prompt_goes_on_where_no_step_is_short_enough() {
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
    fn the_end_of_a_prompt_says_nothing_about_chunks() {
        let mut chunk = Chunk::new(Some(Duration::from_millis(50)), 4096, 0);
        (0..40).for_each(|_| chunk.observe(chunk.rows(), step(chunk.rows(), 0), 4.0 * MS));
        let rows = chunk.rows();
        chunk.observe(3, 4.5 * MS, 4.0 * MS);
        assert_eq!(chunk.rows(), rows);
    }

    #[test]
    fn short_prompts_beside_few_answers_take_light_steps() {
        let chunk = Chunk::new(None, 4096, 256).light(Some(128));
        assert_eq!([1, 14, 15, 200].map(|running| running + chunk.beside(running, 1, 1000)), [128, 128, 256, 1792]);
        assert_eq!([2048, 2049].map(|left| chunk.beside(8, 1, left)), [120, 248]);
        assert_eq!(chunk.beside(4, 2, 2000), 4092, "a crowd still comes first");
    }

    #[test]
    fn beside_answers_prompts_take_what_is_free() {
        let chunk = Chunk::new(None, 4096, 256);
        assert_eq!([1, 32, 64, 128, 256].map(|running| chunk.beside(running, 1, 0)), [255, 224, 448, 1152, 2048]);
        // The more of them wait, the more at once.
        assert_eq!([6, 16, 24].map(|waiting| 50 + chunk.beside(50, waiting, waiting * 1000)), [512, 1024, 2048]);
        assert_eq!([6000, 24_000, 48_000, 240_000].map(|left| 1 + chunk.beside(1, 1, left)), [256, 512, 1280, 4096]);
        assert_eq!(chunk.beside(32, 1, usize::MAX), 4064);
        assert_eq!([1, 2, 4, 5].map(|waiting| chunk.beside(10, waiting, 1000)), [246, 246, 246, 4086]);
        assert_eq!(Chunk::new(None, 4096, 0).beside(1, 1, 0), 4096);
        assert_eq!(Chunk::new(None, 64, 256).beside(1, 1, 0), 64, "not more than was asked for");
        // However many answers there are, prompts go on.
        for (most, free) in [(4096, 256), (256, 256), (64, 256), (256, 32), (32, 32), (16, 32)] {
            let chunk = Chunk::new(None, most, free);
            let rows =
                (1..1000).flat_map(|running| [1, running, 2000].map(|waiting| chunk.beside(running, waiting, 10)));
            let (least, greatest) =
                rows.fold((most, 0), |(least, greatest), rows| (least.min(rows), greatest.max(rows)));
            assert!(least >= most.min(free) / 2 && greatest <= most, "{most}, {free}: {least} to {greatest}");
        }
    }
}
