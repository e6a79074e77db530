// The storage layer of the Kubernetes API server. Watches pods throughout. Each round creates, updates and deletes a
// pod, and finishes a paginated list that started before the fault. The list must show the pods as of its start.
package main

import (
	"context"
	"os"
	"strings"

	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/watch"
	example "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

func main() {
	ctx, scheme, version := context.Background(), runtime.NewScheme(), example.SchemeGroupVersion
	try(example.AddToScheme(scheme))
	codecs := serializer.NewCodecFactory(scheme)
	codec := codecs.CodecForVersions(codecs.LegacyCodec(version), codecs.UniversalDeserializer(), version, version)
	config := storagebackend.NewDefaultConfig("/registry", codec)
	config.Transport.ServerList, config.CompactionInterval = strings.Split(os.Getenv("ETCD_ENDPOINTS"), ","), 0
	pods, _, err := factory.Create(*config.ForResource(version.WithResource("pods").GroupResource()),
		func() runtime.Object { return &example.Pod{} }, func() runtime.Object { return &example.PodList{} }, "/pods")
	try(err)
	create := func(name string, ttl uint64) error {
		return pods.Create(ctx, "/pods/"+name, &example.Pod{ObjectMeta: meta.ObjectMeta{Name: name}}, nil, ttl)
	}
	all := storage.ListOptions{Recursive: true, Predicate: storage.Everything}
	page := func(token string) (list example.PodList, err error) {
		options := all
		options.Predicate.Limit, options.Predicate.Continue = 2, token
		err = pods.GetList(ctx, "/pods", options, &list)
		return list, err
	}
	for _, name := range []string{"a", "b", "c"} {
		try(create(name, 3600))
	}
	first, watching := must(page("")), all
	watching.ResourceVersion = first.ResourceVersion
	events := must(pods.Watch(ctx, "/pods", watching)).ResultChan()
	reported := func(kind watch.EventType, name, node string) {
		event := <-events
		pod, _ := event.Object.(*example.Pod)
		check(event.Type == kind && pod.Name == name && pod.Spec.NodeName == node, "missing watch event "+kind)
	}
	bind := storage.SimpleUpdate(func(pod runtime.Object) (runtime.Object, error) {
		pod.(*example.Pod).Spec.NodeName = "node"
		return pod, nil
	})
	rounds(func(name string) string {
		line, key := "ok", "/pods/"+name
		try(create(name, 0))
		check(storage.IsExist(create(name, 0)), "a pod was created twice")
		try(pods.GuaranteedUpdate(ctx, key, &example.Pod{}, false, nil, bind, nil))
		rest, err := page(first.Continue)
		try(pods.Delete(ctx, key, &example.Pod{}, nil, storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{}))
		if errors.IsResourceExpired(err) {
			line = "ok, after a new list"
			rest, err = page(must(page("")).Continue)
		}
		try(err)
		check(len(first.Items) == 2 && *first.RemainingItemCount == 1, "the first page is wrong")
		check(len(rest.Items) == 1 && rest.Items[0].Name == "c" && rest.Continue == "", "the last page is wrong")
		reported(watch.Added, name, "")
		reported(watch.Modified, name, "node")
		reported(watch.Deleted, name, "node")
		first = must(page(""))
		return line
	})
}
