// go-zero's service discovery. One service stays published, and a subscriber listens throughout. In each round, a
// second service registers and deregisters.
package main

import (
	"os"
	"slices"
	"strings"
	"time"

	"github.com/zeromicro/go-zero/core/discov"
	"github.com/zeromicro/go-zero/core/logx"
)

func main() {
	logx.SetWriter(logx.NewWriter(os.Stderr))
	endpoints := strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")
	try(discov.NewPublisher(endpoints, "go-zero.rpc", "always").KeepAlive())
	subscriber := must(discov.NewSubscriber(endpoints, "go-zero.rpc"))
	knows := func(services ...string) bool {
		for range 300 {
			if slices.Equal(slices.Sorted(slices.Values(subscriber.Values())), services) {
				return true
			}
			time.Sleep(100 * time.Millisecond)
		}
		return false
	}
	rounds(func(name string) string {
		guest := discov.NewPublisher(endpoints, "go-zero.rpc", "guest-"+name)
		try(guest.KeepAlive())
		check(knows("always", "guest-"+name), "the subscriber does not list both services")
		guest.Stop()
		check(knows("always"), "the subscriber does not list only the first service")
		return "ok"
	})
}
