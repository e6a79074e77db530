// CoreDNS with its etcd plugin, embedded in this program and queried over UDP. One record has a lease throughout, which
// determines its TTL. In each round, a second record is added and deleted.
package main

import (
	"context"
	"os"
	"strings"
	"time"

	"github.com/coredns/caddy"
	"github.com/coredns/coredns/core/dnsserver"
	_ "github.com/coredns/coredns/plugin/bind"
	_ "github.com/coredns/coredns/plugin/etcd"
	"github.com/miekg/dns"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	ctx, endpoints := context.Background(), strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")
	caddy.Quiet, dnsserver.Quiet = true, true
	corefile := "test:0 {\n bind 127.0.0.1\n etcd {\n endpoint http://" + strings.Join(endpoints, " http://") + "\n}\n}"
	server := must(caddy.Start(caddy.CaddyfileInput{Contents: []byte(corefile), ServerTypeName: "dns"})).Servers()[0]
	query := func(name string) *dns.Msg {
		resolver := dns.Client{Timeout: 10 * time.Second}
		response, _, err := resolver.Exchange(new(dns.Msg).SetQuestion(name, dns.TypeA), server.LocalAddr().String())
		try(err)
		check(response.Rcode != dns.RcodeServerFailure, "SERVFAIL")
		return response
	}
	is := func(response *dns.Msg, address string) bool {
		return len(response.Answer) == 1 && response.Answer[0].(*dns.A).A.String() == address
	}
	client := must(etcd.New(etcd.Config{Endpoints: endpoints}))
	lease := etcd.WithLease(must(concurrency.NewSession(client, concurrency.WithTTL(120))).Lease())
	must(client.Put(ctx, "/skydns/test/db/kept", `{"host": "192.0.2.1"}`, lease))
	rounds(func(name string) string {
		kept := query("kept.db.test.")
		check(is(kept, "192.0.2.1"), "the record with a lease is gone")
		ttl := kept.Answer[0].Header().Ttl
		check(30 < ttl && ttl <= 120, "the time to live is not that of the lease")
		must(client.Put(ctx, "/skydns/test/db/"+name, `{"host": "192.0.2.2"}`))
		check(is(query(name+".db.test."), "192.0.2.2"), "the new record is not found")
		check(len(query("db.test.").Answer) == 2, "the parent name does not have both records")
		must(client.Delete(ctx, "/skydns/test/db/"+name))
		check(query(name+".db.test.").Rcode == dns.RcodeNameError, "the deleted record is still found")
		return "ok"
	})
}
