// A gRPC client discovers its servers with etcd's resolver. One server stays registered under a lease. In each round, a
// second server registers and must receive calls too. After it deregisters, it must receive none.
package main

import (
	"context"
	"maps"
	"net"
	"os"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

func main() {
	ctx := context.Background()
	client := must(etcd.New(etcd.Config{Endpoints: strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")}))
	manager := must(endpoints.NewManager(client, "naming"))
	lease := etcd.WithLease(must(concurrency.NewSession(client, concurrency.WithTTL(20))).Lease())
	serve := func(name string) string {
		listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
		grpc_health_v1.RegisterHealthServer(server, health.NewServer())
		go server.Serve(listener)
		try(manager.AddEndpoint(ctx, "naming/"+name, endpoints.Endpoint{Addr: listener.Addr().String()}, lease))
		return listener.Addr().String()
	}
	first := serve("first")
	caller := grpc_health_v1.NewHealthClient(must(grpc.NewClient("etcd:///naming",
		grpc.WithResolvers(must(resolver.NewBuilder(client))), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy": "round_robin"}`))))
	callsReach := func(wanted map[string]bool) bool {
		for range 300 {
			reached := map[string]bool{}
			for range 6 {
				var server peer.Peer
				must(caller.Check(ctx, &grpc_health_v1.HealthCheckRequest{}, grpc.Peer(&server)))
				reached[server.Addr.String()] = true
			}
			if maps.Equal(reached, wanted) {
				return true
			}
			time.Sleep(100 * time.Millisecond)
		}
		return false
	}
	check(callsReach(map[string]bool{first: true}), "the first server gets no calls")
	rounds(func(name string) string {
		check(callsReach(map[string]bool{first: true, serve(name): true}), "calls do not reach both servers")
		try(manager.DeleteEndpoint(ctx, "naming/"+name))
		check(callsReach(map[string]bool{first: true}), "a server that has left still gets calls")
		for range 100 { // The list is a serializable read, which may lag.
			if listed := must(manager.List(ctx)); len(listed) == 1 && listed["naming/first"].Addr == first {
				return "ok"
			}
			time.Sleep(100 * time.Millisecond)
		}
		return "the list is wrong"
	})
}
