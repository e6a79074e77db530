// Keeps many etcd leases alive from many clients, and prints how many are left at the end. This is the etcd counterpart
// of benches/src/lease_keep_alive_load.rs.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	endpoints := flag.String("endpoints", "", "comma-separated etcd addresses")
	leases := flag.Int("leases", 100000, "number of leases")
	clients := flag.Int("clients", 1000, "number of clients that share the leases")
	ttl := flag.Int64("ttl", 60, "lease TTL in seconds")
	seconds := flag.Int("seconds", 60, "how long to keep the leases alive")
	flag.Parse()

	ctx := context.Background()
	all := make([]*clientv3.Client, *clients)
	atOnce := make(chan struct{}, 16)
	var granted sync.WaitGroup
	for i := range all {
		atOnce <- struct{}{}
		granted.Add(1)
		go func() {
			defer func() { <-atOnce; granted.Done() }()
			client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(*endpoints, ",")})
			if err != nil {
				log.Fatal(err)
			}
			all[i] = client
			for range *leases / *clients {
				lease, err := client.Grant(ctx, *ttl)
				if err != nil {
					log.Fatal(err)
				}
				kept, err := client.KeepAlive(ctx, lease.ID)
				if err != nil {
					log.Fatal(err)
				}
				go func() {
					for range kept {
					}
				}()
			}
		}()
	}
	granted.Wait()
	fmt.Println("granted", *leases / *clients * *clients)
	time.Sleep(time.Duration(*seconds) * time.Second)
	alive, err := all[0].Leases(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("alive", len(alive.Leases))
}
