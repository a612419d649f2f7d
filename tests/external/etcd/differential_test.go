package etcd

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	requestsPerSeed = 400
	maxDifferences  = 12
	// Above every revision of either system, and the same in both.
	futureRevision = 1 << 62
)

// Few enough that etcd's sort, which is not stable, keeps ties in the order of their keys.
var keys = []string{"\x00", "a", "a\x00", "a/1", "a/2", "ab", "b", "c/long enough for two groups", "\xff", "\xff\xff"}

// A generator makes requests, with the reference's revisions in them.
type generator struct {
	*rand.Rand
	// Every revision so far, ascending.
	revisions *[]int64
}

func pick[T any](g generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g generator) percent(chance int) bool { return g.IntN(100) < chance }

func (g generator) key() []byte {
	if g.percent(1) {
		return nil
	}
	return []byte(pick(g, keys...))
}

func (g generator) span() (key, end []byte) {
	switch key = g.key(); g.IntN(6) {
	case 0:
		return key, g.key()
	case 1:
		return key, []byte{0}
	case 2:
		return []byte("a"), []byte("b")
	}
	return key, nil
}

func (g generator) value() []byte {
	return []byte(pick(g, "", "1", "2", "22", "\xff", strings.Repeat("v", 3_000)))
}

func (g generator) lease() int64 { return pick[int64](g, 1, 2, 3, -4) }

// revision is a recent one with the given chance, and otherwise none.
func (g generator) revision(chance int) int64 {
	switch all := *g.revisions; {
	case !g.percent(chance):
		return 0
	case g.percent(5):
		return pick[int64](g, futureRevision, -1)
	default:
		return all[len(all)-1-g.IntN(min(len(all), pick(g, 3, 30)))]
	}
}

func (g generator) get() *pb.RangeRequest {
	r := &pb.RangeRequest{
		Limit: pick[int64](g, 0, 0, 0, 1, 2, 3, -1), Revision: g.revision(30),
		KeysOnly: g.percent(15), CountOnly: g.percent(10),
		MinModRevision: g.revision(10), MaxModRevision: g.revision(10),
		MinCreateRevision: g.revision(10), MaxCreateRevision: g.revision(10),
	}
	r.Key, r.RangeEnd = g.span()
	if g.percent(50) {
		r.SortOrder, r.SortTarget = pb.RangeRequest_SortOrder(g.IntN(3)), pb.RangeRequest_SortTarget(g.IntN(5))
	}
	return r
}

func (g generator) put() *pb.PutRequest {
	r := &pb.PutRequest{Key: g.key(), PrevKv: g.percent(40), IgnoreValue: g.percent(6), IgnoreLease: g.percent(6)}
	if !r.IgnoreValue || g.percent(10) {
		r.Value = g.value()
	}
	if g.percent(20) {
		r.Lease = g.lease()
	}
	return r
}

func (g generator) delete() *pb.DeleteRangeRequest {
	r := &pb.DeleteRangeRequest{Key: g.key(), PrevKv: g.percent(50)}
	if g.percent(40) {
		r.Key, r.RangeEnd = g.span()
	}
	return r
}

func (g generator) compare() *pb.Compare {
	c := &pb.Compare{Result: pb.Compare_CompareResult(g.IntN(4)), Target: pb.Compare_CompareTarget(g.IntN(5))}
	c.Key, c.RangeEnd = g.span()
	switch c.Target {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: g.Int64N(3)}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.revision(70)}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.revision(70)}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.value()}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: pick(g, 0, g.lease())}
	}
	return c
}

func (g generator) txn(depth int) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for range g.IntN(3) {
		r.Compare = append(r.Compare, g.compare())
	}
	for _, branch := range []*[]*pb.RequestOp{&r.Success, &r.Failure} {
		for range g.IntN(4) {
			op := &pb.RequestOp{}
			switch kind := g.IntN(10); {
			case kind < 4:
				op.Request = &pb.RequestOp_RequestPut{RequestPut: g.put()}
			case kind < 6:
				op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.delete()}
			case kind < 7 && depth < 2:
				op.Request = &pb.RequestOp_RequestTxn{RequestTxn: g.txn(depth + 1)}
			default:
				op.Request = &pb.RequestOp_RequestRange{RequestRange: g.get()}
			}
			*branch = append(*branch, op)
		}
	}
	return r
}

// hasMissedDuplicate says whether a transaction may put and delete a key in a way that etcd fails to
// refuse: by a range without an end, or in two nested transactions. etcd 3.7.5 can crash after that.
func hasMissedDuplicate(request *pb.TxnRequest) bool {
	// With each write, whether it is nested.
	puts, deletes := map[*pb.PutRequest]bool{}, map[*pb.DeleteRangeRequest]bool{}
	var collect func(*pb.TxnRequest)
	collect = func(txn *pb.TxnRequest) {
		for _, op := range slices.Concat(txn.Success, txn.Failure) {
			switch r := op.Request.(type) {
			case *pb.RequestOp_RequestPut:
				puts[r.RequestPut] = txn != request
			case *pb.RequestOp_RequestDeleteRange:
				deletes[r.RequestDeleteRange] = txn != request
			case *pb.RequestOp_RequestTxn:
				collect(r.RequestTxn)
			}
		}
	}
	collect(request)
	for put, isPutNested := range puts {
		for span, isDeleteNested := range deletes {
			key, start, end := string(put.Key), string(span.Key), string(span.RangeEnd)
			if key >= start && (end == "\x00" || isPutNested && isDeleteNested && (key == start || key < end)) {
				return true
			}
		}
	}
	return false
}

func (g generator) watch() *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{StartRevision: g.revision(70), PrevKv: g.percent(50), WatchId: pick[int64](g, 0, 7)}
	r.Key, r.RangeEnd = g.span()
	if r.StartRevision == futureRevision {
		// Such a watch reports no progress, so nothing would show its end.
		r.StartRevision = 0
	}
	if g.percent(30) {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_FilterType(g.IntN(2)))
	}
	return r
}

// request returns a unary method, a request for it, and an empty response.
func (g generator) request() (string, proto.Message, proto.Message) {
	switch kind := g.IntN(100); {
	case kind < 28:
		return "KV/Range", g.get(), &pb.RangeResponse{}
	case kind < 53:
		return "KV/Put", g.put(), &pb.PutResponse{}
	case kind < 59:
		return "KV/DeleteRange", g.delete(), &pb.DeleteRangeResponse{}
	case kind < 87:
		for {
			if request := g.txn(0); !hasMissedDuplicate(request) {
				return "KV/Txn", request, &pb.TxnResponse{}
			}
		}
	case kind < 89:
		return "KV/Compact", &pb.CompactionRequest{Revision: g.revision(100), Physical: true}, &pb.CompactionResponse{}
	case kind < 94:
		return "Lease/LeaseGrant", &pb.LeaseGrantRequest{ID: g.lease(), TTL: pick[int64](g, 3_600, 7_200, 7_200, 1<<40)}, &pb.LeaseGrantResponse{}
	case kind < 96:
		return "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: g.lease()}, &pb.LeaseRevokeResponse{}
	case kind < 99:
		return "Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.percent(70)}, &pb.LeaseTimeToLiveResponse{}
	}
	return "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}
}

// A side is one of the two systems.
type side struct {
	conns []*grpc.ClientConn
	// Its revisions, ascending. Those of both sides with the same index belong together.
	revisions []int64
}

// translate returns a copy of a message with the revisions of another side.
func translate(message proto.Message, from, to *side) proto.Message {
	message = proto.Clone(message)
	var walk func(protoreflect.Message)
	walk = func(m protoreflect.Message) {
		m.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
			switch name := string(field.Name()); {
			case name == "cluster_id" || name == "member_id" || name == "raft_term":
				m.Clear(field)
			case strings.HasSuffix(name, "revision") && value.Int() > 0 && value.Int() != futureRevision:
				if index, found := slices.BinarySearch(from.revisions, value.Int()); found && index < len(to.revisions) {
					m.Set(field, protoreflect.ValueOfInt64(to.revisions[index]))
				} else {
					// A revision that no write returned equals none of the other side.
					m.Set(field, protoreflect.ValueOfInt64(-value.Int()))
				}
			case field.Message() != nil && field.IsList():
				for i := range value.List().Len() {
					walk(value.List().Get(i).Message())
				}
			case field.Message() != nil:
				walk(value.Message())
			}
			return true
		})
	}
	walk(message.ProtoReflect())
	return message
}

// call makes a request, and removes from the response what depends on time or on a hash map.
func (s *side) call(t *testing.T, step int, method string, request, response proto.Message) error {
	ctx, cancel := context.WithTimeout(t.Context(), maxWait)
	defer cancel()
	if err := s.conns[step%len(s.conns)].Invoke(ctx, "/etcdserverpb."+method, request, response); err != nil {
		return err
	}
	revision := response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().GetRevision()
	if len(s.revisions) == 0 || revision > s.revisions[len(s.revisions)-1] {
		s.revisions = append(s.revisions, revision)
	}
	switch r := response.(type) {
	case *pb.LeaseTimeToLiveResponse:
		slices.SortFunc(r.Keys, bytes.Compare)
		if r.TTL > r.GrantedTTL/2 && r.TTL <= r.GrantedTTL {
			r.TTL = r.GrantedTTL
		}
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(r.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	return nil
}

// watch opens a watch. The result waits until it has caught up, and returns all that it was told
// as one response, because the division into responses is free.
func (s *side) watch(t *testing.T, step int, request *pb.WatchCreateRequest) func() *pb.WatchResponse {
	ctx, cancel := context.WithCancel(t.Context())
	stream := try(pb.NewWatchClient(s.conns[step%len(s.conns)]).Watch(ctx)).of(t)
	must(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))
	all := try(stream.Recv()).of(t)
	all.Header = nil
	return func() *pb.WatchResponse {
		defer cancel()
		defer time.AfterFunc(maxWait, cancel).Stop()
		go func() {
			progress := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
			for stream.Send(progress) == nil {
				time.Sleep(20 * time.Millisecond)
			}
		}()
		for !all.Canceled {
			response := try(stream.Recv()).of(t)
			all.Events = append(all.Events, response.Events...)
			all.Canceled, all.CompactRevision, all.CancelReason = response.Canceled, response.CompactRevision, response.CancelReason
			if len(response.Events) == 0 && response.Header.Revision >= s.revisions[len(s.revisions)-1] {
				break
			}
		}
		return all
	}
}

func show(message proto.Message, err error) string {
	if err != nil {
		return err.Error()
	}
	return strings.ReplaceAll(fmt.Sprint(message), strings.Repeat("v", 3_000), "v×3000")
}

// The same seeded requests go to one member of etcd and, in turn, to each node of the target.
func TestResponsesAgreeWithEtcd(t *testing.T) {
	reference, tested := &side{}, &side{}
	reference.conns = append(reference.conns, startCluster(t, clusterOptions{system: etcd, nodes: 1}).direct[0].ActiveConnection())
	c := startCluster(t, clusterOptions{})
	clients := c.direct
	if *target == etcd {
		// The followers of etcd put revisions that lag into the headers of leases and watches.
		clients = startCluster(t, clusterOptions{nodes: 1}).direct
	}
	for i, client := range clients {
		tested.conns = append(tested.conns, client.ActiveConnection())
		// The two sides then differ in their numbers, whatever the target is.
		try(client.Put(bounded(t), "offset", fmt.Sprint(i))).of(t)
		try(client.Delete(bounded(t), "offset")).of(t)
	}
	for _, s := range []*side{reference, tested} {
		must(t, s.call(t, 0, "KV/Put", &pb.PutRequest{Key: []byte("a")}, &pb.PutResponse{}))
		must(t, s.call(t, 0, "KV/Compact", &pb.CompactionRequest{Revision: s.revisions[0]}, &pb.CompactionResponse{}))
	}

	differences, refusals, events := 0, 0, 0
	compare := func(where string, request, want, got proto.Message, wantErr, gotErr error) {
		want, got = translate(want, reference, reference), translate(got, tested, reference)
		if fmt.Sprint(wantErr) != fmt.Sprint(gotErr) || !proto.Equal(want, got) {
			differences++
			t.Errorf("%s: %s\n  etcd:   %s\n  target: %s", where, show(request, nil), show(want, wantErr), show(got, gotErr))
		}
		if differences >= maxDifferences || len(reference.revisions) != len(tested.revisions) {
			t.Fatal("the two have diverged")
		}
	}
	count := size(*seeds, 3, 50)
	for seed := *firstSeed; seed < *firstSeed+uint64(count); seed++ {
		if seed == *firstSeed+uint64(count/2) {
			c.splitTables()
		}
		g := generator{rand.New(rand.NewPCG(seed, 0)), &reference.revisions}
		var open []func()
		closeWatches := func() {
			for _, finish := range open {
				finish()
			}
			open = nil
		}
		for step := range requestsPerSeed {
			where := fmt.Sprintf("seed %d, step %d, ", seed, step)
			if g.percent(3) {
				request := g.watch()
				want := reference.watch(t, step, request)
				got := tested.watch(t, step, translate(request, reference, tested).(*pb.WatchCreateRequest))
				open = append(open, func() {
					all := want()
					events += len(all.Events)
					compare(where+"Watch", request, all, got(), nil, nil)
				})
				continue
			}
			method, request, want := g.request()
			if method == "KV/Compact" {
				// Whether a compaction overtakes a watch depends on time.
				closeWatches()
			}
			got, translated := proto.Clone(want), translate(request, reference, tested)
			wantErr, gotErr := reference.call(t, step, method, request, want), tested.call(t, step, method, translated, got)
			if status.Code(wantErr) == codes.Unavailable {
				t.Fatalf("%s%s: %s: etcd has failed: %v", where, method, show(request, nil), wantErr)
			}
			compare(where+method, request, want, got, wantErr, gotErr)
			if wantErr != nil {
				refusals++
			}
		}
		closeWatches()
	}
	t.Logf("%d requests, %d refused; %d revisions; %d watch events", count*requestsPerSeed, refusals, len(reference.revisions), events)
}
