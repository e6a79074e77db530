//! Tests the routing with unresponsive brokers, lost connections and leader notifications.

use rand::SeedableRng;

use super::*;

fn new_router() -> BrokerRouter {
    let member = |id| Member { id: BrokerId(id), address: format!("broker-{id}:1") };
    let backoff = ExponentialBackoff { min: Duration::from_millis(10), max: Duration::from_millis(500) };
    let rng = ChaCha8Rng::seed_from_u64(7);
    BrokerRouter::new(&[member(1), member(2), member(3)], backoff, Duration::from_secs(1), rng)
}

/// Runs the routing until it has a route, and lets every connection attempt succeed.
fn run_until_routed(
    routing: &mut BrokerRouter,
    now: &mut MonotonicInstant,
    leader: Option<BrokerId>,
) -> Route {
    loop {
        let mut out = Vec::new();
        if let Some(route) = routing.try_route_to_leader(*now, &mut out) {
            return route;
        }
        for transmit in out {
            let IoAction::Connect { broker, .. } = transmit else { panic!("{transmit:?}") };
            routing.on_connected(*now, broker, &[], leader);
        }
        *now = (*now).max(routing.next_wake(*now, &[]).min(MonotonicInstant(now.0 + 1_000)));
    }
}

#[test]
fn routing_follows_the_leader_hint_in_a_hello() {
    let mut routing = new_router();
    assert_eq!(
        run_until_routed(&mut routing, &mut MonotonicInstant(0), Some(BrokerId(3))).broker,
        BrokerId(3)
    );
}

#[test]
fn configured_addresses_are_kept_and_new_members_are_discovered() {
    let mut routing = new_router();
    let mut out = Vec::new();
    assert_eq!(routing.try_route_to_leader(MonotonicInstant(0), &mut out), None);
    let Some(IoAction::Connect { broker, .. }) = out.pop() else { panic!("expected a connect") };
    let advertised = |id| Member { id: BrokerId(id), address: format!("10.0.0.{id}:7400") };
    routing.on_connected(MonotonicInstant(0), broker, &[1, 2, 3, 4].map(advertised), None);
    let addresses: Vec<_> = routing.members().map(|member| member.address).collect();
    assert_eq!(addresses, ["broker-1:1", "broker-2:1", "broker-3:1", "10.0.0.4:7400"]);
}

#[test]
fn advertised_address_is_tried_when_the_configured_one_fails() {
    let mut routing = new_router();
    let mut out = Vec::new();
    assert_eq!(routing.try_route_to_leader(MonotonicInstant(0), &mut out), None);

    let Some(IoAction::Connect { broker, .. }) = out.pop() else { panic!("expected a connect") };
    let advertised = |id| Member { id: BrokerId(id), address: format!("10.0.0.{id}:7400") };
    routing.on_connected(MonotonicInstant(0), broker, &[1, 2, 3].map(advertised), None);

    let other = broker.0 % 3 + 1;
    for address in [format!("broker-{other}:1"), advertised(other).address, format!("broker-{other}:1")] {
        let now = MonotonicInstant(10_000_000);
        assert!(!routing.ensure_connected(now, BrokerId(other), &mut out));
        assert_eq!(out.pop(), Some(IoAction::Connect { broker: BrokerId(other), address }));
        routing.on_disconnected(MonotonicInstant(0), BrokerId(other));
    }
}

#[test]
fn removed_member_is_not_dialled() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let target = run_until_routed(&mut routing, &mut now, None).broker;
    routing.record_success(target);
    let staying = Member { id: target, address: "10.0.0.1:7400".into() };
    routing.update_members(&[]);
    routing.update_members(&[staying]);

    let mut out: Vec<IoAction> = Vec::new();
    for _ in 0..100 {
        now = now.after(Duration::from_secs(1));
        routing.connect_standbys(now, &mut out);
    }
    assert_eq!(out, []);

    routing.on_disconnected(now, target);
    routing.try_route_to_leader(now, &mut out);
    assert_eq!(out.len(), 1, "only the remaining member is dialled");
}

#[test]
fn only_the_first_redirect_of_a_generation_counts() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let route = run_until_routed(&mut routing, &mut now, None);
    let leader = BrokerId(route.broker.0 % 3 + 1);
    routing.redirect(now, route.routing_generation, Some(leader));
    let redirected = run_until_routed(&mut routing, &mut now, None);
    assert_eq!(redirected.broker, leader);
    routing.redirect(now, route.routing_generation, None);
    assert_eq!(routing.generation(), redirected.routing_generation);
}

#[test]
fn routing_backs_off_while_there_is_no_leader() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let mut switches = 0;
    while now < MonotonicInstant(10_000_000) {
        let route = run_until_routed(&mut routing, &mut now, None);
        routing.redirect(now, route.routing_generation, None);
        switches += 1;
    }
    assert!((20..80).contains(&switches), "{switches} switches in 10 s with a backoff of at most 500 ms");
}

#[test]
fn routing_backs_off_when_every_connection_fails() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let mut tries = 0;
    while now < MonotonicInstant(10_000_000) {
        let mut out = Vec::new();
        assert_eq!(routing.try_route_to_leader(now, &mut out), None);
        if out.is_empty() {
            now = routing.next_wake(now, &[]);
        }
        for transmit in out {
            let IoAction::Connect { broker, .. } = transmit else { panic!("{transmit:?}") };
            routing.on_disconnected(now, broker);
            tries += 1;
        }
    }
    assert!((20..120).contains(&tries), "{tries} tries in 10 s");
}

#[test]
fn leader_hint_for_a_suspect_broker_is_ignored() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let unresponsive = run_until_routed(&mut routing, &mut now, None);
    routing.on_response_timeout(now, unresponsive.routing_generation);

    for _ in 0..5 {
        let route = run_until_routed(&mut routing, &mut now, Some(unresponsive.broker));
        assert_ne!(route.broker, unresponsive.broker);
        routing.redirect(now, route.routing_generation, Some(unresponsive.broker));
    }

    routing.mark_alive(unresponsive.broker);
    let route = run_until_routed(&mut routing, &mut now, None);
    routing.redirect(now, route.routing_generation, Some(unresponsive.broker));
    assert_eq!(run_until_routed(&mut routing, &mut now, None).broker, unresponsive.broker);
}

#[test]
fn slow_connect_is_hedged_with_another_broker() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let mut out = Vec::new();
    assert_eq!(routing.try_route_to_leader(now, &mut out), None);
    let Some(IoAction::Connect { broker: dead, .. }) = out.pop() else { panic!("expected a connect") };
    now = routing.next_wake(now, &[]);
    assert_eq!(routing.expire_connect_attempts(now), []);
    assert_ne!(run_until_routed(&mut routing, &mut now, None).broker, dead);
    assert!(now < MonotonicInstant(500_000), "{now:?}");
}

#[test]
fn response_timeout_grows_with_latency() {
    let mut routing = new_router();
    let min = Duration::from_millis(300);
    (0..50).for_each(|_| routing.record_latency(BrokerId(1), Duration::from_millis(2)));
    assert_eq!(routing.response_timeout(BrokerId(1), min), min);
    (0..50).for_each(|_| routing.record_latency(BrokerId(1), Duration::from_millis(400)));
    assert!(routing.response_timeout(BrokerId(1), min) > Duration::from_millis(1_500));
}

#[test]
fn timeouts_grow_with_the_round_trip_of_the_handshake() {
    let mut routing = new_router();
    let mut out = Vec::new();
    let round_trip = Duration::from_millis(400);
    assert_eq!(routing.try_route_to_leader(MonotonicInstant(0), &mut out), None);

    let Some(IoAction::Connect { broker: follower, .. }) = out.pop() else { panic!("expected a connect") };
    let leader = BrokerId(follower.0 % 3 + 1);
    let now = MonotonicInstant(0).after(2 * round_trip);
    routing.on_connected(now, follower, &[], Some(leader));
    assert_eq!(routing.try_route_to_leader(now, &mut out), None);
    assert_eq!(routing.next_wake(now, &[]), now.after(3 * round_trip), "a normal handshake is not hedged");
    assert_eq!(routing.expire_connect_attempts(now.after(5 * round_trip)), []);
    assert_eq!(routing.response_timeout(follower, Duration::ZERO), 4 * round_trip);
    routing.record_latency(follower, Duration::ZERO);
    assert_eq!(routing.longest_round_trip(), Duration::ZERO, "a fast response corrects a slow handshake");
}

#[test]
fn leader_notification_with_a_higher_term_resets_the_backoff() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    for _ in 0..10 {
        let route = run_until_routed(&mut routing, &mut now, None);
        routing.on_response_timeout(now, route.routing_generation);
    }
    assert_eq!(routing.try_route_to_leader(now, &mut Vec::new()), None, "the routing backs off");

    for leader in [1, 2, 3].map(BrokerId) {
        let term = 10 + leader.0;
        // Connections to brokers that timed out are closed and dialled again.
        let _stale = routing.on_leader_changed(now, leader, LeaderChanged { term, leader });
        assert_eq!(run_until_routed(&mut routing, &mut now, None).broker, leader);

        let min = Duration::from_millis(300);
        assert_eq!(
            routing.response_timeout(leader, min),
            min,
            "timeouts at other brokers do not affect the new leader"
        );
        assert!(!routing.on_leader_changed(
            now,
            leader,
            LeaderChanged { term, leader: BrokerId(leader.0 % 3 + 1) }
        ));
        assert_eq!(routing.presumed_leader, leader, "a term has only one leader");
    }

    assert!(!routing.on_leader_changed(now, BrokerId(9), LeaderChanged { term: 100, leader: BrokerId(9) }));
    assert_eq!(routing.presumed_leader, BrokerId(3), "an unknown broker cannot become the target");
}

#[test]
fn active_client_opens_standby_connections_to_all_brokers() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let route = run_until_routed(&mut routing, &mut now, None);
    let mut out = Vec::new();
    routing.connect_standbys(now, &mut out);
    assert_eq!(out, [], "no standby connections before the first success");

    routing.record_success(route.broker);
    routing.connect_standbys(now, &mut out);
    assert_eq!(out, [], "no standby connections right after the first success");

    now = routing.next_wake(now, &[]);
    routing.connect_standbys(now, &mut out);
    assert_eq!(out.len(), 2, "{out:?}");
}

#[test]
fn new_leader_is_redialled_if_its_connect_is_pending() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let route = run_until_routed(&mut routing, &mut now, None);
    routing.record_success(route.broker);

    let mut out = Vec::new();
    for _ in 0..2 {
        routing.connect_standbys(now, &mut out);
        now = now.after(STANDBY_DELAY);
    }

    assert_eq!(out.len(), 2, "both other brokers are being dialled, and neither has responded: {out:?}");
    let leader = BrokerId(route.broker.0 % 3 + 1);
    assert!(!routing.on_leader_changed(now, leader, LeaderChanged { term: 7, leader }));

    out.clear();
    assert_eq!(routing.try_route_to_leader(now, &mut out), None);
    assert!(matches!(out[..], [IoAction::Connect { broker, .. }] if broker == leader), "{out:?}");
}

#[test]
fn unresponsive_former_leader_is_redialled_when_reelected() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let first = run_until_routed(&mut routing, &mut now, None).broker;
    routing.record_success(first);
    let second = BrokerId(first.0 % 3 + 1);
    let third = BrokerId(second.0 % 3 + 1);
    let elected = |term, leader| LeaderChanged { term, leader };
    assert!(!routing.on_leader_changed(now, third, elected(2, second)), "there was no connection");
    assert_eq!(run_until_routed(&mut routing, &mut now, Some(second)).broker, second);
    assert!(!routing.on_leader_changed(now, third, elected(2, first)), "the term is not higher");
    let generation = routing.generation();
    assert!(
        routing.on_leader_changed(now, third, elected(3, first)),
        "the first broker never reported that it stepped down"
    );
    assert!(routing.generation() > generation, "the requests to it are resent");
    let mut out = Vec::new();
    assert_eq!(routing.try_route_to_leader(now, &mut out), None);
    assert!(matches!(out[..], [IoAction::Connect { broker, .. }] if broker == first), "{out:?}");
    routing.on_connected(now, first, &[], Some(first));

    assert!(
        routing.on_leader_changed(now, third, elected(4, second)),
        "the second broker never reported that it stepped down"
    );
    assert_eq!(run_until_routed(&mut routing, &mut now, Some(second)).broker, second);
    routing.mark_alive(first);
    assert!(
        !routing.on_leader_changed(now, third, elected(5, first)),
        "the first broker has responded since"
    );
    assert!(!routing.on_leader_changed(now, first, elected(6, third)), "there was no connection");
    assert_eq!(run_until_routed(&mut routing, &mut now, Some(third)).broker, third);
    assert!(
        !routing.on_leader_changed(now, third, elected(7, first)),
        "the first broker itself reported the new leader"
    );

    let generation = routing.generation();
    routing.on_response_timeout(now, generation);
    assert!(
        routing.on_leader_changed(now, third, elected(8, first)),
        "a request to the first broker timed out"
    );
}

#[test]
fn restarted_broker_is_reconnected_quickly() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let route = run_until_routed(&mut routing, &mut now, None);
    routing.record_success(route.broker);

    for restart in 1..=10_u64 {
        let back = MonotonicInstant(restart * 5_000_000);
        loop {
            let mut out = Vec::new();
            routing.connect_standbys(now, &mut out);
            for transmit in out {
                let IoAction::Connect { broker, .. } = transmit else { panic!("{transmit:?}") };
                if now < back {
                    routing.on_disconnected(now, broker);
                } else {
                    _ = routing.on_connected(now, broker, &[], None);
                }
            }

            if routing.brokers.values().all(|broker| broker.link == LinkState::Up)
                || now > back.after(Duration::from_secs(1))
            {
                break;
            }
            now = routing.next_wake(now, &[]);
        }

        assert!(now < back.after(Duration::from_millis(600)), "restart {restart}: {now:?}");
        for broker in [1, 2, 3].map(BrokerId).into_iter().filter(|id| *id != route.broker) {
            routing.on_disconnected(now, broker);
        }
    }
}

#[test]
fn standby_connection_to_a_dead_broker_is_retried_rarely() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let route = run_until_routed(&mut routing, &mut now, None);
    routing.record_success(route.broker);

    let mut tries = 0;
    while now < MonotonicInstant(60_000_000) {
        let mut out = Vec::new();
        routing.connect_standbys(now, &mut out);
        for transmit in out {
            let IoAction::Connect { broker, .. } = transmit else { panic!("{transmit:?}") };
            routing.on_disconnected(now, broker);
            tries += 1;
        }
        now = routing.next_wake(now, &[]);
    }
    assert!((80..110).contains(&tries), "two brokers were tried {tries} times in a minute");
}

#[test]
fn success_resets_the_switch_backoff() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    for _ in 0..10 {
        let route = run_until_routed(&mut routing, &mut now, None);
        routing.redirect(now, route.routing_generation, None);
    }

    let route = run_until_routed(&mut routing, &mut now, None);
    routing.record_success(route.broker);
    routing.redirect(now, route.routing_generation, None);
    assert!(
        routing.try_route_to_leader(now, &mut Vec::new()).is_some(),
        "the first switch after a success has no backoff"
    );
}

#[test]
fn routing_switches_to_a_connected_leader_while_the_target_is_connecting() {
    let mut routing = new_router();
    let now = MonotonicInstant(0);
    let mut out = Vec::new();
    assert_eq!(routing.try_route_to_leader(now, &mut out), None);

    let Some(IoAction::Connect { broker, .. }) = out.pop() else { panic!("expected a connect") };
    let leader = BrokerId(broker.0 % 3 + 1);
    routing.ensure_connected(now, leader, &mut out);
    routing.on_connected(now, leader, &[], Some(leader));
    assert_eq!(routing.try_route_to_leader(now, &mut out).map(|route| route.broker), Some(leader));
    assert_eq!(routing.leader(), Some(leader));
}

/// An abandoned handshake costs the broker as much as a successful one.
#[test]
fn cold_start_limits_handshakes_with_overloaded_brokers() {
    let mut routing = new_router();
    let mut now = MonotonicInstant(0);
    let mut out = Vec::new();
    while now < MonotonicInstant(60_000_000) {
        routing.expire_connect_attempts(now);
        assert_eq!(routing.try_route_to_leader(now, &mut out), None);
        now = now.after(Duration::from_millis(10));
    }
    assert!((12..=40).contains(&out.len()), "{}", out.len());
}
