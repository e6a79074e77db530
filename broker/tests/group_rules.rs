//! The rules `group` and `append producer:` grant neither reads nor appends.

use sequor_client::{Offset, Record};

use crate::{
    harness::with_cluster,
    principals::{assert_needs, connect_as, grant},
    record_helpers::open_producer,
};

#[test]
fn group_rule_grants_no_reads() {
    with_cluster(1, |cluster, admin| async move {
        open_producer(&admin).await.append(Record::new("a").with_topic("news")).await.unwrap();
        let app = connect_as(&cluster, &admin, "app", "read topic:news").await;
        assert_needs(app.consumer("g").topic("news").join().await, "group g");

        grant(&admin, "app", "group g").await;
        let mut member = app.consumer("g").topic("news").join().await.unwrap();
        let record = member.recv().await.unwrap();
        member.commit(&record).await.unwrap();
        assert_needs(async { app.tail(Offset(0)).await?.recv().await }.await, "read log");
    });
}

#[test]
fn every_producer_needs_an_append_rule_for_its_records() {
    with_cluster(1, |cluster, admin| async move {
        let app = connect_as(&cluster, &admin, "app", "group g, append producer:p").await;
        let append = async |name, record| app.producer(name).open().await.unwrap().append(record).await;
        for name in ["consumer/g/x", "p"] {
            assert_needs(append(name, Record::new("a")).await, "append log");
            assert_needs(append(name, Record::new("a").with_topic("t")).await, "append topic:t");
        }
        assert_eq!(admin.end().await.unwrap().end, Offset(0));

        grant(&admin, "app", "append log").await;
        append("p", Record::new("a")).await.unwrap();
    });
}
