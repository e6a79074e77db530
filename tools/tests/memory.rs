//! The anonymous memory of a real broker.
#![cfg(all(target_os = "linux", not(sequor_portable)))]

use std::process::Command;

use sequor_test_support::mark_skipped;

use crate::full_disk::{in_mount_namespace, run_script};

#[test]
fn serving_a_backup_does_not_copy_the_checkpoint() {
    run_script(
        Command::new("sh"),
        r#"
        serve
        # The keys take 30 MB in the checkpoint that the broker writes when it stops.
        for _ in $(seq 50); do
            (echo then; head -c 450000 /dev/urandom | base64 -w 4000 | sed 's|.*|put app/& v|') | sequor kv txn
        done
        kill $!; wait
        serve
        sequor kv put ready yes

        anonymous_kib() { grep RssAnon "/proc/$!/status" | tr -dc 0-9; }
        at_rest=$(anonymous_kib)
        sequor backup file
        [ "$(anonymous_kib)" -lt $((at_rest + 25000)) ]
        sequor backup verify file
        "#,
    );
}

#[test]
fn check_reports_a_broker_at_the_memory_limit_of_its_cgroup() {
    let mounted = in_mount_namespace("mount").args(["-t", "tmpfs", "none", "/sys/fs/cgroup"]).output();
    if !mounted.is_ok_and(|output| output.status.success()) {
        return mark_skipped("mounting a file system is not permitted here");
    }

    run_script(
        in_mount_namespace("sh"),
        r"
        mount -t tmpfs none /sys/fs/cgroup; mkdir /sys/fs/cgroup/memory
        echo 1048576 | tee /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes
        serve
        await check_reports '^CRITICAL.*broker 1 uses .* of memory; its machine or cgroup allows 1.* MiB'
        ",
    );
}
