// jetcd: put, txn and get in each round, with a watch, a Lock service lock and a leadership held throughout.
import io.etcd.jetcd.*;
import io.etcd.jetcd.op.*;
import io.etcd.jetcd.options.*;
import java.util.Scanner;
import java.util.concurrent.*;

public class Driver {
    static final ByteSequence KEY = bytes("jetcd/key"), LOCK = bytes("jetcd/lock"), VOTE = bytes("jetcd/vote");
    static final String[] ENDPOINTS = System.getenv("ETCD_ENDPOINTS").replaceAll("[^,]+", "http://$0").split(",");
    static final Client etcd = Client.builder().endpoints(ENDPOINTS).build();
    static final BlockingQueue<ByteSequence> seen = new LinkedBlockingQueue<>();

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text.getBytes());
    }

    static String round(String name, long lease) throws Exception {
        ByteSequence draft = bytes("draft"), value = bytes(name);
        etcd.getKVClient().put(KEY, draft).get();
        var txn = etcd.getKVClient().txn().If(new Cmp(KEY, Cmp.Op.EQUAL, CmpTarget.value(draft)));
        if (!txn.Then(Op.put(KEY, value, PutOption.DEFAULT)).commit().get().isSucceeded()) return "the txn failed";
        if (!etcd.getKVClient().get(KEY).get().getKvs().get(0).getValue().equals(value)) return "a wrong value";
        if (!draft.equals(seen.poll(30, TimeUnit.SECONDS))) return "the watch did not report the put";
        if (!value.equals(seen.poll(30, TimeUnit.SECONDS))) return "the watch did not report the txn";
        if (etcd.getLeaseClient().keepAliveOnce(lease).get().getTTL() <= 0) return "the lease is lost";

        long other = etcd.getLeaseClient().grant(30).get().getID();
        var lock = etcd.getLockClient().lock(LOCK, other);
        var campaign = etcd.getElectionClient().campaign(VOTE, other, bytes("second"));
        Thread.sleep(2000);
        if (lock.isDone() || campaign.isDone()) return "a second request did not block";
        if (!etcd.getElectionClient().leader(VOTE).get().getKv().getValue().equals(bytes("first"))) return "deposed";
        etcd.getLeaseClient().revoke(other).get();
        return "ok";
    }

    public static void main(String[] arguments) throws Exception {
        var created = new CountDownLatch(1);
        etcd.getWatchClient().watch(KEY, WatchOption.builder().withCreateNotify(true).build(), response -> {
            created.countDown();
            response.getEvents().forEach(event -> seen.add(event.getKeyValue().getValue()));
        }, Throwable::printStackTrace);
        created.await();
        long lease = etcd.getLeaseClient().grant(30).get().getID();
        etcd.getLeaseClient().keepAlive(lease, io.etcd.jetcd.support.Observers.observer(response -> {}));
        etcd.getLockClient().lock(LOCK, lease).get();
        etcd.getElectionClient().campaign(VOTE, lease, bytes("first")).get();
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            try {
                System.out.println(round(input.nextLine(), lease));
            } catch (ExecutionException error) {
                error.printStackTrace();
                System.out.println(error.getCause().getClass().getSimpleName());
            }
        }
        System.exit(0);
    }
}
