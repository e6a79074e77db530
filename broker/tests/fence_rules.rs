//! Who may set and remove a fence, use its fencing token, and report the writes that it rejects.

use sequor_client::{
    Record,
    protocol::{FenceScope, Rejection, Token},
};

use crate::{
    harness::with_cluster,
    principals::{assert_needs, audited_changes, connect_as, grant},
};

#[test]
fn writer_cannot_close_its_topic_or_keys_to_other_writers() {
    with_cluster(1, |cluster, admin| async move {
        let writer =
            connect_as(&cluster, &admin, "writer", "append topic:pay, write keys:pay/, lock w").await;
        for (scope, rule) in [
            (FenceScope::Topic("pay".into()), "fence topic:pay"),
            (FenceScope::Prefix("pay/".into()), "fence keys:pay/"),
        ] {
            let acquire = || writer.lock("w").fence(scope.clone()).acquire();
            assert_needs(acquire().await, rule);
            grant(&admin, "writer", rule).await;
            acquire().await.unwrap().release().await.unwrap();
        }
    });
}

#[test]
fn writer_can_neither_read_nor_use_the_token_of_a_held_fence_nor_remove_it() {
    with_cluster(1, |cluster, admin| async move {
        let scope = FenceScope::Prefix("pay/".into());
        let holder = connect_as(&cluster, &admin, "holder", "write keys:pay/, fence keys:pay/, lock w").await;
        let lock = holder.lock("w").fence(scope.clone()).acquire().await.unwrap();
        lock.kv().put("pay/1", "holder").await.unwrap();

        let writer = connect_as(&cluster, &admin, "writer", "write keys:pay/").await;
        assert_needs(writer.fences().list().await, "read state");
        assert_eq!(
            writer.kv().put("other", "x").await.unwrap_err().kind(),
            sequor_client::ErrorKind::NotAllowed
        );
        assert_needs(writer.fences().remove(scope.clone()).await, "fence keys:pay/");
        let hidden = Rejection::FencingTokenRequired { scope: scope.clone(), token: Token(0), is_held: true };
        assert_eq!(writer.kv().put("pay/1", "writer").await.unwrap_err().rejection(), Some(&hidden));

        writer.add_fencing_token(lock.token()).await.unwrap();
        assert_needs(writer.kv().put("pay/1", "writer").await, "fence keys:pay/");

        grant(&admin, "writer", "fence keys:pay/").await;
        writer.kv().put("pay/1", "writer").await.unwrap();
        assert!(writer.fences().remove(scope).await.unwrap());
        assert_eq!(audited_changes(&admin, "writer").await, ["fence removed: the keys pay/*"]);
    });
}

#[test]
fn elected_producers_need_no_fence_rule_and_cannot_depose_each_other() {
    const RULES: &str = "lock import, append producer:import, append topic:rows";
    with_cluster(1, |cluster, admin| async move {
        let first = connect_as(&cluster, &admin, "first", RULES).await;
        let second = connect_as(&cluster, &admin, "second", RULES).await;
        let leader = first.elected_producer("import").campaign().await.unwrap();
        leader.append(Record::new("a").with_topic("rows")).await.unwrap();
        let scope = FenceScope::Producer("import".into());
        assert_needs(second.fences().remove(scope).await, "fence producer:import");

        leader.resign().await.unwrap();
        let leader = second.elected_producer("import").campaign().await.unwrap();
        assert_eq!(leader.next_sequence(), 1);
        leader.append(Record::new("b").with_topic("rows")).await.unwrap();
    });
}

#[test]
fn only_a_fence_rule_allows_writing_reports_and_only_for_its_scope() {
    with_cluster(1, |cluster, admin| async move {
        let other = connect_as(&cluster, &admin, "other", "ids q, write keys:, lock *, group *").await;
        let former = connect_as(&cluster, &admin, "former", "write keys:a/, fence keys:a/, lock l").await;
        for key in ["\0fence\0x\0y\0", "\0fence\0rejected-write\0keys:b/\0"] {
            assert_needs(other.kv().put(key, "").await, "admin");
            assert_needs(former.kv().put(key, "").await, "admin");
        }

        let scope = FenceScope::Prefix("a/".into());
        let lost = former.lock("l").fence(scope.clone()).acquire().await.unwrap();
        admin.leases().revoke(lost.lease().id()).await.unwrap();
        let _next = admin.lock("l").fence(scope.clone()).acquire().await.unwrap();
        former.kv().put("a/1", "stale").await.unwrap_err();
        let reported = admin.locks().stale_holders("l").await.unwrap();
        assert_eq!(Vec::from_iter(reported.iter().map(|it| it.entry.token)), [Some(lost.token())]);
    });
}
