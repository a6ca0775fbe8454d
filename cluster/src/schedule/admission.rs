//! Who is let in from the queue, and how much of its memory it is to borrow.

use super::memory::MIN_LOCAL_BLOCKS;
use super::scheduler::{Ask, Scheduler};
use super::sequence::Phase;
use crate::kv::block_table::Placement;

impl Scheduler {
    /// Lets in, first come first, whoever finds room here or with creditors.
    pub(super) fn admit(&mut self) {
        let mut reuse = true;
        while !self.blocked && self.admitted.len() < self.config.max_sequences {
            let Some(mut s) = self.waiting.pop_front() else { return };
            let need = self.pool.shape().blocks_for(s.tokens.len() + 1);
            if !s.prompt_logits && std::mem::replace(&mut reuse, true) {
                let mut reusable = s.tokens.len() - 1;
                if need > self.pool.blocks() as usize {
                    // Not so much that the rest could not be computed here.
                    let most = (self.pool.blocks() as usize).saturating_sub(MIN_LOCAL_BLOCKS);
                    reusable = reusable.min(most * s.table.block_tokens() as usize);
                }
                s.chain.extend(&s.tokens[..reusable]);
                let names = s.chain.names().iter().take(reusable / s.table.block_tokens() as usize);
                let cached: Vec<_> = names.map_while(|name| self.pool.cache().pin(&name.hash)).collect();
                s.hashed = cached.len();
                cached.into_iter().for_each(|block| s.table.push(Placement::Local(block)));
                s.computed = s.table.capacity();
                if s.tokens.len() == s.prompt_len {
                    s.cached_tokens = s.computed;
                }
            }
            let missing = need - s.table.len();
            let promised = self.promised();
            let available = self.obtainable_up_to(missing + self.hold + promised).saturating_sub(promised);
            let pool_blocks = self.pool.blocks() as usize;
            let first = self.admitted.is_empty();
            // What is kept for a long prompt elsewhere is not for those that
            // would fit at any time, or it would never find enough. Whoever is
            // idle goes on all the same.
            let hold = if first { 0 } else { self.hold };
            // Of a borrowed prompt what is kept here carries its chunks as well:
            // with less than a chunk's worth each step computes a few rows only,
            // for as long as the prompt lasts. So rather a little later.
            let chunk = (self.config.chunk_rows / s.table.block_tokens() as usize).max(MIN_LOCAL_BLOCKS);
            let share = available.saturating_sub(pool_blocks / 4).max(chunk.min(available));
            let room =
                available >= if first { MIN_LOCAL_BLOCKS } else { chunk.min(pool_blocks / 4).max(MIN_LOCAL_BLOCKS) };
            // What fits here once others are done waits for that, unless there
            // is a creditor who has no use for the memory: where all have
            // prompts waiting, borrowing lets one in, keeps another out, and
            // adds an exchange to each of its steps.
            let worth = first || need > pool_blocks || missing.saturating_sub(share) <= self.spare;
            if missing + hold <= available {
                s.local_goal = need;
                s.phase = Phase::RUNNING;
            } else if self.lendable > 0 && room && worth && hold == 0 {
                s.local_goal = s.table.len() + share;
                self.asks.push(s.ask(missing - share, true));
            } else {
                let alone = self.admitted.is_empty();
                let cached = !s.table.is_empty();
                self.free_blocks(&mut s);
                self.reset(&mut s);
                if alone && cached {
                    // What it would reuse fills the pool, and nobody will make
                    // room beside it: without, the cache gives way.
                    reuse = false;
                    self.waiting.push_front(s);
                    continue;
                }
                if alone && need > self.reach() {
                    let message = format!(
                        "the prompt needs {need} rBlocks of KV memory; this node has {pool_blocks}, others lend at most {}",
                        self.lend_cap
                    );
                    self.asks.push(Ask::Fail { seq: s.id, message });
                    continue;
                }
                self.waiting.push_front(s);
                self.blocked = true;
                return;
            }
            self.cached_tokens += s.computed as u64;
            self.admitted.push(s);
        }
    }
}
