//! What one API key has used of its limits at this node. It does no I/O; `now` is the time since any fixed instant.
//!
//! A limit per minute is a bucket of that size, which refills evenly within a minute. Output counts as it is generated.
//! A request is not cut short, so it may overdraw the bucket, and the key's next requests wait for that to be repaid.

use std::time::Duration;

use distkv_command::key_line::KeyLimits;

const MINUTE_S: f64 = 60.0;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RateLimits {
    pub concurrent: Option<u32>,
    /// Requests and tokens per minute.
    pub rpm: Option<u32>,
    pub tpm: Option<u32>,
}

impl From<KeyLimits> for RateLimits {
    fn from(KeyLimits { concurrent, rpm, tpm }: KeyLimits) -> Self {
        Self { concurrent: concurrent.flatten(), rpm: rpm.flatten(), tpm: tpm.flatten() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Exceeded {
    pub limit: u32,
    pub unit: &'static str,
    /// Until the next request would pass; zero if that depends on the running ones.
    pub wait: Duration,
}

/// The state of a limit per minute, as OpenAI's headers report it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Remaining {
    pub limit: u32,
    pub remaining: u32,
    /// Until all of it remains.
    pub reset: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct KeyAllowance {
    limits: RateLimits,
    at: Duration,
    running: u32,
    /// What has not been repaid.
    requests: f64,
    tokens: f64,
}

fn time_to_repay(amount: f64, limit: u32) -> Duration {
    Duration::from_secs_f64(amount.max(0.0) * MINUTE_S / f64::from(limit))
}

impl KeyAllowance {
    /// Call it before any other method. The key's line may have got other `limits`.
    pub fn advance(&mut self, now: Duration, limits: RateLimits) -> &mut Self {
        let minutes = now.saturating_sub(self.at).as_secs_f64() / MINUTE_S;
        for (used, limit) in [(&mut self.requests, limits.rpm), (&mut self.tokens, limits.tpm)] {
            *used = limit.map_or(0.0, |limit| (*used - minutes * f64::from(limit)).max(0.0));
        }
        self.at = self.at.max(now);
        self.limits = limits;
        self
    }

    /// A refused request uses nothing.
    pub fn begin(&mut self) -> Result<(), Exceeded> {
        let lacks_one = |limit: &u32| self.requests + 1.0 > f64::from(*limit);
        let of_requests = self.limits.rpm.filter(lacks_one).map(|limit| {
            let wait = time_to_repay(self.requests + 1.0 - f64::from(limit), limit);
            Exceeded { limit, unit: "requests per minute", wait }
        });
        let is_full = |limit: &u32| self.running >= *limit;
        let of_running = |limit| Exceeded { limit, unit: "concurrent requests", wait: Duration::ZERO };
        let exceeded = [of_requests, self.lack_of_tokens(), self.limits.concurrent.filter(is_full).map(of_running)];
        exceeded.into_iter().flatten().max_by_key(|it| it.wait).map_or(Ok(()), Err)?;
        self.running += 1;
        self.requests += 1.0;
        Ok(())
    }

    fn lack_of_tokens(&self) -> Option<Exceeded> {
        let limit = self.limits.tpm.filter(|limit| self.tokens + 1.0 > f64::from(*limit))?;
        let wait = time_to_repay(self.tokens + 1.0 - f64::from(limit), limit);
        Some(Exceeded { limit, unit: "tokens per minute", wait })
    }

    /// For a prompt that is about to run. The requests of a burst all begin before the first has been tokenized. A
    /// refusal gives the request back.
    pub fn charge(&mut self, tokens: u64) -> Result<(), Exceeded> {
        if let Some(exceeded) = self.lack_of_tokens() {
            self.requests = (self.requests - 1.0).max(0.0);
            return Err(exceeded);
        }
        self.tokens += tokens as f64;
        Ok(())
    }

    /// For output, which is never refused.
    pub fn overdraw(&mut self, tokens: u64) {
        self.tokens += tokens as f64;
    }

    /// A request that has been `charged` for some tokens has `used` these.
    pub fn end(&mut self, charged: u64, used: u64) {
        self.running -= 1;
        self.tokens = (self.tokens + used as f64 - charged as f64).max(0.0);
    }

    /// Of requests, and of tokens.
    pub fn remaining(&self) -> [Option<Remaining>; 2] {
        [(self.requests, self.limits.rpm), (self.tokens, self.limits.tpm)].map(|(used, limit)| {
            let remaining = (f64::from(limit?) - used) as u32;
            let limit = limit?;
            Some(Remaining { limit, remaining, reset: time_to_repay(used, limit) })
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn an_impatient_client_gets_its_rate_and_no_more() {
        for seed in 0..20 {
            let rng = &mut ChaCha8Rng::seed_from_u64(seed);
            let limit = rng.random_range(10..100);
            let tokens = rng.random_range(1..5000u32);
            let limits = match seed % 2 {
                0 => RateLimits { rpm: Some(limit), ..RateLimits::default() },
                _ => RateLimits { tpm: Some(limit * tokens), ..RateLimits::default() },
            };
            let mut allowance = KeyAllowance::default();
            let mut passed = 0;
            for now in (0..6000).map(|tenths| Duration::from_millis(100 * tenths)) {
                while allowance.advance(now, limits).begin().is_ok() {
                    allowance.charge((tokens / 2).into()).unwrap();
                    allowance.end((tokens / 2).into(), tokens.into());
                    passed += 1;
                }
            }
            // Ten minutes, and the full bucket.
            assert!((11 * limit - 1..=11 * limit + 1).contains(&passed), "{limits:?}: {passed}");
        }
    }

    #[test]
    fn a_request_passes_after_the_wait_and_the_whole_rate_returns() {
        let limits = RateLimits { concurrent: Some(2), rpm: Some(3), tpm: Some(100) };
        let mut allowance = KeyAllowance::default();
        allowance.advance(Duration::ZERO, limits).begin().unwrap();
        allowance.begin().unwrap();
        assert_eq!(allowance.begin().unwrap_err().unit, "concurrent requests");
        allowance.charge(299).unwrap();
        let wait = allowance.charge(1).unwrap_err().wait;
        assert_eq!((wait, allowance.remaining()[0].unwrap().remaining), (Duration::from_secs(120), 2));
        [299, 0].into_iter().for_each(|tokens| allowance.end(tokens, tokens));
        assert!(allowance.advance(wait - Duration::from_secs(1), limits).begin().is_err());
        allowance.advance(wait + Duration::from_millis(1), limits).begin().unwrap();
        allowance.end(0, 0);
        let [requests, tokens] = allowance.advance(2 * wait, limits).remaining().map(Option::unwrap);
        assert_eq!((requests.remaining, tokens.remaining, tokens.reset), (3, 100, Duration::ZERO));
    }
}
