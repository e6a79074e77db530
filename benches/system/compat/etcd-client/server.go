// A connection to one of the two servers. Outside this file, revisions are numbered as in a fresh etcd.

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

var anySize = grpc.MaxCallRecvMsgSize(math.MaxInt32)

// server uses the connection of etcd's client but not its methods, which hide fields and rewrite errors.
type server struct {
	name       string
	connection *grpc.ClientConn
	// The difference between this server's revisions and those of a fresh etcd.
	shift int64
}

func open(name, address string) (*server, error) {
	client, err := connect(address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}
	found, err := pb.NewKVClient(client.ActiveConnection()).Range(ctx, all, grpc.WaitForReady(true))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	if found.Count > 0 {
		return nil, fmt.Errorf("%s has keys: both servers must be fresh", name)
	}
	return &server{name, client.ActiveConnection(), found.Header.Revision - 1}, nil
}

// walk visits each field that is set and is not a message.
func walk(message protoreflect.Message, visit func(protoreflect.Message, protoreflect.FieldDescriptor)) {
	message.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		switch {
		case field.Message() == nil:
			visit(message, field)
		case field.IsList():
			for at := range value.List().Len() {
				walk(value.List().Get(at).Message(), visit)
			}
		default:
			walk(value.Message(), visit)
		}
		return true
	})
}

// translate adds shift to each revision, and replaces each nonzero ID in a response header with 1.
func translate(message proto.Message, shift int64) {
	walk(message.ProtoReflect(), func(owner protoreflect.Message, field protoreflect.FieldDescriptor) {
		if strings.HasSuffix(string(field.Name()), "revision") {
			if revision := owner.Get(field).Int(); revision > 0 {
				owner.Set(field, protoreflect.ValueOfInt64(revision+shift))
			}
		} else if owner.Descriptor().Name() == "ResponseHeader" {
			owner.Set(field, protoreflect.ValueOfUint64(1))
		}
	})
}

func (s *server) outgoing(request proto.Message) proto.Message {
	request = proto.Clone(request)
	translate(request, s.shift)
	return request
}

// call sends one request. It merges the chunks of a RangeStream, as the API specifies.
func (s *server) call(name string, request proto.Message) (proto.Message, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	fullName := protoreflect.FullName("etcdserverpb." + strings.ReplaceAll(name, "/", "."))
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(fullName)
	if err != nil {
		return nil, err
	}
	method, path := found.(protoreflect.MethodDescriptor), "/etcdserverpb."+name
	kind, err := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	if err != nil {
		return nil, err
	}
	response := kind.New().Interface()
	if method.IsStreamingServer() {
		err = s.stream(ctx, path, s.outgoing(request), response, method.IsStreamingClient())
	} else {
		err = s.connection.Invoke(ctx, path, s.outgoing(request), response, anySize)
	}
	if err != nil {
		return nil, err
	}
	translate(response, -s.shift)
	return response, nil
}

func (s *server) stream(ctx context.Context, path string, request, response proto.Message, hasOneResponse bool) error {
	stream, err := s.connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, path, anySize)
	if err == nil {
		err = stream.SendMsg(request)
	}
	for err == nil {
		chunk := response.ProtoReflect().New().Interface()
		if err = stream.RecvMsg(chunk); err == nil {
			if proto.Merge(response, chunk); hasOneResponse {
				return nil
			}
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// watch starts a watch on its own stream.
func (s *server) watch(create *pb.WatchCreateRequest) (*watch, error) {
	ctx, cancel := context.WithCancel(context.Background())
	stream, err := pb.NewWatchClient(s.connection).Watch(ctx, anySize)
	if err != nil {
		cancel()
		return nil, err
	}
	w := &watch{stream: stream, end: cancel, responses: make(chan *pb.WatchResponse, 4096)}
	go func() {
		defer close(w.responses)
		for {
			response, err := stream.Recv()
			if w.err = err; err != nil {
				return
			}
			translate(response, -s.shift)
			select {
			case w.responses <- response:
			case <-ctx.Done():
				return
			}
		}
	}()
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	return w, stream.SendMsg(s.outgoing(request))
}
