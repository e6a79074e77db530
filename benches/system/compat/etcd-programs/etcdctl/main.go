// Wraps etcdctl, which `go install` cannot install because its go.mod has replace directives.
package main

import "go.etcd.io/etcd/etcdctl/v3/ctlv3"

func main() { ctlv3.MustStart() }
