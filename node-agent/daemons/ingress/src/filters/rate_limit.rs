//! Rate limits for routes and their clients, for all workers together.
//!
//! A token bucket is stored as a single number, the time at which it is full again (the generic cell rate algorithm).
//! A full bucket needs no entry, so only recent clients take memory.

use crate::auth::client_network;
use crate::filters::sharded::{SHARDS, Sharded};
use crate::http::reply::Reply;
use http_codec::name;
use parking_lot::MutexGuard;
use route_tags::RateLimit;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of clients' buckets, which then take 9 MB.
const BUCKETS_MAX: usize = 1 << 18;
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub struct Limits {
    pub route: Option<RateLimit>,
    pub client: Option<RateLimit>,
}

#[derive(Default)]
pub struct RateLimiter {
    /// Apart from the clients' buckets, so that no number of clients can displace them.
    routes: Sharded<Buckets>,
    clients: Sharded<Buckets>,
    /// Has a secret key, so that nobody can aim at the bucket of another.
    hasher: RandomState,
}

#[derive(Default)]
struct Buckets {
    /// Nanoseconds, by the hash of route, limit and client.
    full_at: HashMap<u64, u64, foldhash::fast::RandomState>,
    /// The latest time seen. Threads may get the lock in another order than they have read the clock.
    now: u64,
    next_prune: Duration,
}

/// A token that is available, and stays so while this exists.
struct Token<'a> {
    buckets: MutexGuard<'a, Buckets>,
    key: u64,
    full_at: u64,
}

impl RateLimiter {
    /// Takes a token for each of the limits, or none. The error is the time until the missing one is available.
    pub fn take(&self, route: &str, client: IpAddr, limits: Limits, now: Duration) -> Result<(), Duration> {
        self.reserve(route, client, limits, now)?.into_iter().flatten().for_each(Token::take);
        Ok(())
    }

    /// Like [`Self::take`], but leaves the tokens.
    pub fn check(&self, route: &str, client: IpAddr, limits: Limits, now: Duration) -> Result<(), Duration> {
        self.reserve(route, client, limits, now).map(drop)
    }

    /// Both tokens are reserved before either is taken, so that a refused request uses up neither limit.
    fn reserve(
        &self,
        route: &str,
        client: IpAddr,
        limits: Limits,
        now: Duration,
    ) -> Result<[Option<Token<'_>>; 2], Duration> {
        let of_client = limits.client.map(|limit| {
            let key = self.hasher.hash_one((route, limit, client_network(client)));
            Token::reserve(&self.clients, key, limit, now)
        });
        let of_client = of_client.transpose()?;
        let of_route =
            limits.route.map(|limit| Token::reserve(&self.routes, self.hasher.hash_one((route, limit)), limit, now));
        Ok([of_route.transpose()?, of_client])
    }

    /// Frees full buckets. Of the workers that call this at about the same time, only the first does the work.
    pub fn prune(&self, now: Duration) {
        for buckets in [&self.routes, &self.clients] {
            buckets.for_each(|buckets| buckets.prune(now));
        }
    }
}

impl<'a> Token<'a> {
    fn reserve(all: &'a Sharded<Buckets>, key: u64, limit: RateLimit, now: Duration) -> Result<Self, Duration> {
        let mut buckets = all.lock(key);
        let now = buckets.advance(now);

        // All amounts are in nanoseconds of refilling. The token is available if the bucket can hold the resulting
        // debt.
        let token = nanos(limit.period).div_ceil(limit.requests.into());
        let capacity = token.saturating_mul(limit.burst.into());
        let earlier_debt = buckets.full_at.get(&key).map_or(0, |full_at| full_at.saturating_sub(now));
        let debt = earlier_debt.saturating_add(token);
        match debt.saturating_sub(capacity) {
            0 => Ok(Self { buckets, key, full_at: now.saturating_add(debt) }),
            wait => Err(Duration::from_nanos(wait)),
        }
    }

    fn take(mut self) {
        self.buckets.full_at.insert(self.key, self.full_at);
        if self.buckets.full_at.len() >= BUCKETS_MAX / SHARDS {
            self.buckets.evict();
        }
    }
}

impl Buckets {
    fn advance(&mut self, now: Duration) -> u64 {
        self.now = self.now.max(nanos(now));
        self.now
    }

    /// Forgets the half that will be full soonest. Those who send the most are therefore the last to be forgotten, and
    /// a new client is never refused for lack of memory.
    fn evict(&mut self) {
        let mut buckets: Vec<(u64, u64)> = self.full_at.drain().collect();
        let half = buckets.len() / 2;
        buckets.select_nth_unstable_by_key(half, |(_, full_at)| *full_at);
        self.full_at.extend(buckets.drain(half..));
    }

    fn prune(&mut self, now: Duration) {
        if now >= self.next_prune {
            self.next_prune = now + PRUNE_INTERVAL;
            let now = self.advance(now);
            self.full_at.retain(|_, full_at| *full_at > now);
            self.full_at.shrink_to(2 * self.full_at.len());
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The reply to a request that has come too early by this time (RFC 6585 section 4).
pub fn too_many_requests(wait: Duration) -> Reply {
    let mut reply = Reply::text(429, "rate limit exceeded\n");
    reply.headers.set(name::RETRY_AFTER, wait.as_nanos().div_ceil(1_000_000_000).to_string());
    reply
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    fn per_second(requests: u32, burst: u32) -> Option<RateLimit> {
        Some(RateLimit { requests, period: Duration::from_secs(1), burst })
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// How many of these requests, which come at once, are admitted.
    fn admitted(limiter: &RateLimiter, client: &str, limits: Limits, requests: usize, now: Duration) -> usize {
        let client = client.parse().unwrap();
        (0..requests).filter(|_| limiter.take("a/", client, limits, now).is_ok()).count()
    }

    fn buckets(limiter: &RateLimiter) -> usize {
        let mut count = 0;
        limiter.clients.for_each(|buckets| count += buckets.full_at.len());
        count
    }

    #[test]
    fn a_burst_is_admitted_and_then_the_rate() {
        let limiter = RateLimiter::default();
        let limits = Limits { route: per_second(10, 3), client: None };
        let at = |time| admitted(&limiter, "192.0.2.1", limits, 20, ms(time));
        assert_eq!([0, 99, 100, 350, 60_000].map(at), [3, 0, 1, 2, 3]);
        assert_eq!(limiter.take("a/", CLIENT, limits, ms(60_030)), Err(ms(70)));
        assert_eq!(limiter.take("b/", CLIENT, limits, ms(60_030)), Ok(()), "another route");
    }

    #[test]
    fn a_client_is_an_ipv4_address_or_an_ipv6_network() {
        let limiter = RateLimiter::default();
        let limits = Limits { route: None, client: per_second(1, 1) };
        let clients = ["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"];
        assert_eq!(clients.map(|client| admitted(&limiter, client, limits, 2, ms(0))), [1, 0, 1, 1, 0, 1]);
    }

    #[test]
    fn a_refused_request_takes_no_token_of_the_other_limit() {
        let limiter = RateLimiter::default();
        let limits = Limits { route: per_second(1000, 3), client: per_second(1, 2) };
        assert_eq!(admitted(&limiter, "192.0.2.1", limits, 50, ms(0)), 2);
        assert_eq!(admitted(&limiter, "192.0.2.2", limits, 50, ms(0)), 1);
        assert_eq!(admitted(&limiter, "192.0.2.2", limits, 50, ms(10)), 1);
    }

    #[test]
    fn threads_share_a_limit_exactly() {
        let limiter = &RateLimiter::default();
        let limits = Limits { route: per_second(1, 1000), client: None };
        let total: usize = std::thread::scope(|scope| {
            let threads = [3, 2, 1, 0].map(|time| scope.spawn(move || admitted(limiter, "::1", limits, 600, ms(time))));
            threads.map(|thread| thread.join().unwrap()).iter().sum()
        });
        assert_eq!(total, 1000);
    }

    #[test]
    fn many_clients_take_bounded_memory_and_do_not_free_a_heavy_one() {
        let limiter = RateLimiter::default();
        let limits = Limits { route: None, client: per_second(1, 5) };
        assert_eq!(admitted(&limiter, "192.0.2.1", limits, 9, ms(0)), 5);
        for number in 0..(BUCKETS_MAX + BUCKETS_MAX / 8) as u32 {
            assert_eq!(limiter.take("a/", Ipv4Addr::from_bits(number).into(), limits, ms(1)), Ok(()));
        }
        assert!(buckets(&limiter) < BUCKETS_MAX);
        assert_eq!(admitted(&limiter, "192.0.2.1", limits, 9, ms(2)), 0);
        limiter.prune(ms(2000));
        assert_eq!(buckets(&limiter), 1);
    }

    #[test]
    fn extreme_limits_do_not_overflow() {
        let slow = Some(RateLimit { requests: 1, period: Duration::MAX, burst: u32::MAX });
        let limits = Limits { route: slow, client: per_second(u32::MAX, u32::MAX) };
        assert_eq!(admitted(&RateLimiter::default(), "::1", limits, 3, ms(5)), 3);
    }

    #[test]
    fn retry_after_is_rounded_up() {
        for (wait, seconds) in [(1, "1"), (1000, "1"), (1001, "2")] {
            assert_eq!(too_many_requests(ms(wait)).headers.get(name::RETRY_AFTER), Some(seconds.as_bytes()));
        }
    }
}
