//! A broker that has stopped accepting writes for lack of space recovers by following the advice of `sequor check`.

use std::{
    fs,
    process::{Command, Stdio},
};

use sequor_test_support::mark_skipped;

use crate::cluster::{exit_code_of, free_listen_addresses, stderr_of};

/// Shell functions for a cluster of one broker. Any failing command ends the script.
const PRELUDE: &str = r#"
set -eux
exec 3<&0
"$SEQUOR" certs init --brokers 1 --listen "$LISTEN" made
serve() {
    "$SEQUOR" serve --die-with-stdin --config made/broker-1.toml --set segment_bytes=8388608 "$@" <&3 >> log 2>&1 &
}
sequor() { "$SEQUOR" --context made/context.toml "$@"; }
check_reports() { sequor check --disk-free 0 > report || true; grep -q "$1" report; }
await() { for _ in $(seq 600); do "$@" 2> /dev/null && return; sleep 0.1; done; cat report >&2; false; }
lines() { head -c "$1" /dev/urandom | base64 -w 99999; }
# Appends with these flags until the retained data fills the volume.
fill() {
    lines 99M | "$SEQUOR" --context made/context.toml append --batch 5 --in-flight 1 "$@" 2> /dev/null & writer=$!
    await check_reports '^CRITICAL appends are rejected, because the volume of broker 1 is full'
    kill -9 $writer
}
has_free_mib() { [ "$(df --output=avail -BM made/broker-1 | tr -dc 0-9)" -ge "$1" ]; }
# Writes a transaction of 100 keys that take 100 kB in a checkpoint.
put_keys() { (echo then; head -c 75000 /dev/urandom | base64 -w 1000 | sed 's|.*|put app/& v|') | sequor kv txn; }
"#;

/// Runs a script after [`PRELUDE`], in a shell that `shell` starts.
pub(crate) fn run_script(mut shell: Command, script: &str) {
    let dir = tempfile::tempdir().unwrap();
    shell.args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&dir);
    shell.env("SEQUOR", env!("CARGO_BIN_EXE_sequor")).env("LISTEN", free_listen_addresses(1));
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    // The broker runs for as long as this stdin stays open.
    let _stdin = shell.stdin.take();
    let output = shell.wait_with_output().unwrap();
    let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    assert_eq!(exit_code_of(&output), 0, "{}\n{log}", stderr_of(&output));
}

pub(crate) fn in_mount_namespace(program: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", program]);
    command
}

#[test]
fn trim_frees_a_disk_without_a_free_byte_although_a_topic_keeps_its_oldest_segments() {
    trim_frees_a_full_disk(0);
}

#[test]
fn trim_frees_a_disk_without_a_free_byte_although_the_checkpoints_have_grown() {
    trim_frees_a_full_disk(10);
}

/// Runs a script with a broker on a file system of `size_mib` MiB.
fn run_on_small_volume(size_mib: u32, script: &str) {
    let mounted = in_mount_namespace("mount").args(["-t", "tmpfs", "none", "/mnt"]).output();
    if !mounted.is_ok_and(|output| output.status.success()) {
        return mark_skipped("mounting a small disk is not permitted here");
    }

    let mount = format!(
        "mv made/broker-1 kept; mkdir made/broker-1
        mount -t tmpfs -o size={size_mib}m none made/broker-1; cp -r kept/. made/broker-1
        serve"
    );
    run_script(in_mount_namespace("sh"), &format!("{mount}\n{script}"));
}

fn trim_frees_a_full_disk(key_transactions: u32) {
    let script = r#"
        # The topic is larger than the preallocated segments, so one relocation cannot copy it.
        sequor topic create audit --retention forever
        lines 15M > audit; sequor append --topic audit audit
        sequor consumer run abandoned --until-end --key none -- cat
        for _ in $(seq $KEY_TRANSACTIONS); do put_keys; done
        fill
        cat /dev/zero > made/broker-1/other-program || true
        check_reports 'MiB in records without a topic.*`sequor trim`'

        sequor consumer delete abandoned --yes
        sequor trim --before 1000000
        echo more | sequor append
        sequor tail --topic audit --from 0 | cmp - audit
        await has_free_mib 8
        await check_reports '^OK:'
        "#;
    run_on_small_volume(100, &format!("KEY_TRANSACTIONS={key_transactions}{script}"));
}

#[test]
fn full_volume_deletes_nothing_and_each_advice_of_check_resumes_the_appends() {
    run_on_small_volume(
        80,
        r#"
        lines 1M > audit; sequor append --topic audit audit
        await check_reports '^OK broker 1 retains .* the rest lasts about .* MiB in the topic audit'
        for advice in 'sequor topic trim events --before 200' 'mount -o remount,size=96m made/broker-1' \
            'sequor topic alter events --retention 1MB --yes'
        do
            fill --topic events
            check_reports 'MiB in the topic events, .* MiB in the topic audit.*: `sequor topic alter'
            echo more | sequor --request-timeout 1s append 2>&1 | grep 'full of retained data'
            sequor status | grep 'disk full'
            sequor ids allocate order
            sequor lock door -- true
            $advice
            echo more | sequor append
            await check_reports '^OK:'
        done
        sequor tail --topic audit --from 0 | cmp - audit
        "#,
    );
}

#[test]
fn one_client_cannot_fill_the_volume() {
    run_on_small_volume(
        80,
        r#"
        as() { name=$1; shift; "$SEQUOR" --context made/$name.toml "$@"; }
        "$SEQUOR" certs add-client made hog; "$SEQUOR" certs add-client made shop
        sequor access grant hog 'append topic:hog, append producer:hog, lock hog'
        sequor access grant shop 'append topic:orders, read topic:orders, group shop, lock shop, ids shop'

        lines 60M > input
        as hog append --topic hog --producer hog --batch 2 --in-flight 1 input 2>&1 | grep 'hog has .* bytes on the disk'
        as hog lock hog -- true
        await check_reports 'the client hog has [0-9]* bytes on the disk'
        lines 1M | as shop append --topic orders
        as shop consumer run shop --topic orders --until-end -- sed -u 's/^{"offset":\([0-9]*\),.*/{"ack":\1}/'
        as shop lock shop -- true
        as shop ids allocate shop

        sequor access release hog --yes 2>&1 | grep 'Run `sequor access revoke hog --all` first'
        sequor access revoke hog --all
        sequor access release hog 2>&1 | grep 'nothing was released. hog holds .*producer names: 1'
        sequor access release hog --yes | grep 'producer names  *0  *1  *have written'
        sequor access release hog --yes --delete-producers | grep 'producer names  *1  *0'
        sequor topic delete hog --yes
        await check_reports '^OK:'

        # The old values of one key also stay on disk.
        sequor access grant hog 'write keys:hog'
        head -c 900000 /dev/urandom > value
        while as hog kv put hog - < value 2> error; do :; done
        grep 'hog has .* bytes on the disk' error
        lines 1M | as shop append --topic orders
        "#,
    );
}

#[test]
fn trim_frees_a_disk_without_a_free_byte_although_100_topics_are_interleaved() {
    run_on_small_volume(
        120,
        r#"
        # Each topic has one extent, which starts in the oldest segment. Together, they exceed the reserve.
        for _ in $(seq 12); do
            head -c 1500000 /dev/urandom | base64 -w 20000 | tee -a accounts |
                awk '{ print "append", $0, "--topic account/" NR }' | split -l 34 - part-
            for part in part-*; do (echo then; cat $part) | sequor kv txn; done
            lines 2M | sequor append
        done
        fill
        cat /dev/zero > made/broker-1/other-program || true
        check_reports 'MiB in 96 other topics'

        sequor trim --before 1000000
        echo more | sequor append
        await has_free_mib 16
        sequor tail --topic 'account/*' --from start | cmp - accounts
        "#,
    );
}

#[test]
fn state_at_the_checkpoint_limit_can_be_trimmed_and_made_smaller() {
    run_script(
        Command::new("sh"),
        r#"
        serve --set checkpoint_bytes_max=600000
        lines 15M | sequor append
        for _ in $(seq 5); do put_keys; done
        await check_reports '^WARNING.* bytes in the checkpoint; the limit is 600000'
        put_keys
        await check_reports '^CRITICAL.* has reached `checkpoint_bytes_max`'
        if sequor --request-timeout 1s kv put one more; then false; fi

        sequor trim --before 1000000 2>&1 | grep 'has freed 16 MiB'
        revision=$(sequor kv del --prefix app/ -o json | sed 's/.*"revision":\([0-9]*\).*/\1/')
        sequor kv compact "$revision"
        sequor kv put one more
        await check_reports '^OK:'
        "#,
    );
}

#[test]
fn smaller_key_history_ends_the_rejections_at_the_checkpoint_limit() {
    run_script(
        Command::new("sh"),
        r#"
        serve --set checkpoint_bytes_max=100000
        overwrite() { (echo then; seq 100 | sed 's|.*|put app/& 12345678901234567890|') | sequor "$@" kv txn; }
        overwrite
        for _ in $(seq 40); do overwrite --request-timeout 2s || break; done
        await check_reports '^CRITICAL.* has reached `checkpoint_bytes_max`.*`sequor kv retain --size SIZE`'

        sequor kv retain --size 16KiB | grep 'for 1h, up to a history of 16.0 KiB'
        overwrite
        await check_reports '^OK'
        "#,
    );
}
