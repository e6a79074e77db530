//! No client displaces the audit records of an administrator, or of a client with fewer records.

use sequor_client::{
    Client, Op, Transaction,
    protocol::stored::{AUDIT_ENTRIES_MAX, AUDIT_ENTRIES_PER_CLIENT_MAX, CLIENT_AUDIT_ENTRIES_MAX},
};

use crate::{
    harness::with_cluster,
    principals::{audited_changes, connect_as},
};

/// Makes `count` audited changes, in requests of up to 50.
async fn change_definitions(client: &Client, count: usize) {
    for first in (0..count).step_by(50) {
        let puts = (first..count.min(first + 50)).map(|n| Op::put(format!("\0a.b\0definition\0{n}\0"), ""));
        client.kv().transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap();
    }
}

#[test]
fn busy_clients_displace_only_the_records_of_the_busiest() {
    with_cluster(1, |cluster, admin| async move {
        let connect = async |name: &str| connect_as(&cluster, &admin, name, "manage a.b *").await;
        change_definitions(&connect("quiet").await, 3).await;
        change_definitions(&connect("flood").await, AUDIT_ENTRIES_MAX).await;
        let flood = audited_changes(&admin, "flood").await;
        assert_eq!(flood.len(), AUDIT_ENTRIES_PER_CLIENT_MAX);
        assert_eq!(flood.last().unwrap(), &format!("definition created: a.b {}", AUDIT_ENTRIES_MAX - 1));

        let busy = CLIENT_AUDIT_ENTRIES_MAX / AUDIT_ENTRIES_PER_CLIENT_MAX;
        for number in 0..busy {
            change_definitions(&connect(&format!("busy-{number}")).await, AUDIT_ENTRIES_PER_CLIENT_MAX).await;
        }
        change_definitions(&connect("late").await, 3).await;

        let entries = admin.acls().audit_log(u32::MAX).await.unwrap().items;
        let count_of = |name| entries.iter().filter(|entry| entry.client == name).count();
        assert_eq!(["admin", "quiet", "late"].map(count_of), [busy + 3, 3, 3]);
        assert_eq!(entries.len() - count_of("admin"), CLIENT_AUDIT_ENTRIES_MAX);
        assert_eq!(admin.acls().audit_log(4).await.unwrap().items, entries[entries.len() - 4..]);
    });
}
