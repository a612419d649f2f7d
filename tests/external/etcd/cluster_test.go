// Package etcd tests Esker's implementation of etcd's API from outside, with real processes and
// unmodified clients. With -target etcd the same tests run against etcd, which tests the tests.
//
// test_etcd.py runs each top-level test, and go_suite.py starts the nodes that it asks for.
package etcd

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	eskerPath     = flag.String("esker", "", "the esker to test")
	etcdctlPath   = flag.String("etcdctl", "", "etcd's command line")
	kubernetesDir = flag.String("kubernetes", "", "the folder of kube-apiserver and kubectl")
	target        = flag.String("target", esker, "what is tested: esker or etcd")
	firstSeed     = flag.Uint64("seed", 1, "the first seed")
	seeds         = flag.Int("seeds", 0, "the number of seeds; 0 for each test's default")
	objects       = flag.Int("objects", 0, "the objects that kubectl creates; 0 for the default")
	speedTime     = flag.Duration("speed", 0, "only measures, for so long in each round")
	loadMiB       = flag.Int("load-mib", 0, "only writes so much data")
)

const (
	esker = "esker"
	etcd  = "etcd"
	// How long anything may take that must happen. Several tests share two cores.
	maxWait = 90 * time.Second
	members = 3
	// The budget of each node, which is what it chooses itself in a container of 2 GiB.
	memoryBudgetMiB = 1024
)

func TestMain(m *testing.M) {
	flag.Parse()
	if *target != esker && *target != etcd {
		fmt.Fprintln(os.Stderr, "-target must be esker or etcd")
		os.Exit(2)
	}
	os.Exit(m.Run())
}

// size returns the flag's value if it was given, or the default of a short or a full run.
func size(given, short, full int) int {
	switch {
	case given > 0:
		return given
	case testing.Short():
		return short
	}
	return full
}

// result lets a call and its check share a line: try(call()).of(t).
type result[T any] struct {
	value T
	err   error
}

func try[T any](value T, err error) result[T] { return result[T]{value, err} }

func (r result[T]) of(t testing.TB) T {
	t.Helper()
	must(t, r.err)
	return r.value
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// bounded returns a context that ends with the test, or after maxWait.
func bounded(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), maxWait)
	t.Cleanup(cancel)
	return ctx
}

// eventually repeats attempt, for two seconds at most each time, until it succeeds.
func eventually(t testing.TB, what string, attempt func(context.Context) error) {
	t.Helper()
	for deadline := time.Now().Add(maxWait); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("waiting for %s: %v", what, err)
		}
	}
}

// control calls a route of go_suite.py, and returns its result.
func control[T any](route string, query url.Values) (result T, err error) {
	server := os.Getenv("ESKER_CONTROL")
	if server == "" {
		return result, errors.New("ESKER_CONTROL is not set; use make test-etcd")
	}
	response, err := http.Post(server+"/"+route+"?"+query.Encode(), "", nil)
	if err != nil {
		return result, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return result, errors.Join(err, fmt.Errorf("%s %v: %s", route, query, body))
	}
	err = json.Unmarshal(body, &result)
	return result, err
}

// command is a child that inherits no setting, and that does not outlive the tests.
func command(ctx context.Context, path string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, path, args...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// A process is a node that can be killed and started again.
type process struct {
	t  testing.TB
	id url.Values
	// Where it listens for clients, and for other nodes.
	address, peer string
	log           string
	isRunning     bool
	pid           atomic.Int64
}

// launch starts nodes, and does not wait for them. The lists are those of the route /launch.
func launch(t testing.TB, system string, count int, lists map[string][]string) (nodes []*process) {
	query := url.Values{"system": {system}, "count": {strconv.Itoa(count)}}
	for name, list := range lists {
		query.Set(name, strings.Join(list, "\n"))
	}
	type description struct {
		ID, PID            int64
		Address, Peer, Log string
	}
	for _, node := range try(control[[]description]("launch", query)).of(t) {
		p := &process{t: t, id: url.Values{"node": {fmt.Sprint(node.ID)}},
			address: node.Address, peer: node.Peer, log: node.Log, isRunning: true}
		p.pid.Store(node.PID)
		t.Cleanup(func() {
			p.kill()
			if text := try(os.ReadFile(p.log)).of(t); bytes.Contains(text, []byte("panicked at")) {
				t.Errorf("%s has a panic:\n%s", p.log, text)
			}
		})
		nodes = append(nodes, p)
	}
	return nodes
}

func (p *process) start() {
	p.pid.Store(try(control[int64]("start", p.id)).of(p.t))
	p.isRunning = true
}

func (p *process) kill() {
	if !p.isRunning {
		return
	}
	if _, err := control[any]("kill", p.id); err != nil {
		p.t.Error(err)
	}
	p.isRunning = false
}

func (p *process) signal(signal syscall.Signal) { must(p.t, syscall.Kill(int(p.pid.Load()), signal)) }

// peakMiB is the most memory that the process has had.
func (p *process) peakMiB() int {
	status := try(os.ReadFile(fmt.Sprintf("/proc/%d/status", p.pid.Load()))).of(p.t)
	_, line, found := strings.Cut(string(status), "VmHWM:")
	if !found {
		p.t.Fatalf("%s has ended", filepath.Base(p.log))
	}
	return try(strconv.Atoi(strings.Fields(line)[0])).of(p.t) >> 10
}

type clusterOptions struct {
	// esker or etcd; -target by default.
	system string
	// Three by default.
	nodes int
	// Whether the nodes reach each other through a network that can be partitioned.
	hasProxies bool
	eskerFlags []string
	tls        *tls.Config
}

type cluster struct {
	t      testing.TB
	system string
	nodes  []*process
	// Where clients reach each node, past the proxies.
	endpoints []string
	network   *network
	tls       *tls.Config
	// A client of each node alone.
	direct []*clientv3.Client
}

func startCluster(t testing.TB, options clusterOptions) *cluster {
	if options.system == "" {
		options.system = *target
	}
	if options.nodes == 0 {
		options.nodes = members
	}
	c := &cluster{t: t, system: options.system, tls: options.tls, network: newNetwork(t)}
	var proxies []string
	if options.hasProxies {
		for i := range options.nodes {
			proxies = append(proxies, c.network.proxy(i))
		}
	}
	flags := append([]string{"--set", fmt.Sprint("memory-mib=", memoryBudgetMiB)}, options.eskerFlags...)
	c.nodes = launch(t, options.system, options.nodes, map[string][]string{"advertise": proxies, "flags": flags})
	c.network.attach(c.nodes)
	for _, node := range c.nodes {
		c.endpoints = append(c.endpoints, node.address)
		c.direct = append(c.direct, c.clientOf(node.address))
	}
	c.awaitAll()
	if options.system == esker && options.tls == nil {
		eventually(t, "the regions' replicas", c.checkReplicas)
	}
	return c
}

type region struct {
	ID    int
	Start string `json:"start_key"`
	End   string `json:"end_key"`
	Peers []struct {
		Role  string
		Store int
	}
	Leader struct{ Store int }
}

// admin runs a command of `esker`, and returns its JSON.
func (c *cluster) admin(args ...string) ([]byte, error) {
	return command(c.t.Context(), *eskerPath, append(args, "--json", "--placement", c.endpoints[0])...).Output()
}

func (c *cluster) regionCommand(args ...string) ([]byte, error) {
	return c.admin(append([]string{"region"}, args...)...)
}

// addStore starts a node of Esker that is no member of placement.
func (c *cluster) addStore(flags ...string) *process {
	return launch(c.t, esker, 1, map[string][]string{"join": c.endpoints, "flags": flags})[0]
}

func (c *cluster) regions() (regions []region, err error) {
	output, err := c.regionCommand("list")
	err = errors.Join(err, json.Unmarshal(output, &regions))
	return regions, err
}

// checkReplicas fails while a new cluster of Esker serves, and cannot yet lose a node.
func (c *cluster) checkReplicas(context.Context) error {
	regions, err := c.regions()
	if err != nil {
		return err
	}
	end := ""
	for _, region := range regions {
		if region.Start != end || strings.Count(fmt.Sprint(region.Peers), "{voter ") != len(c.nodes) {
			return fmt.Errorf("region %d follows a gap, or has only %v", region.ID, region.Peers)
		}
		end = region.End
	}
	if len(regions) == 0 || end != "" {
		return errors.New("the last region is missing")
	}
	return nil
}

func (c *cluster) client() *clientv3.Client { return c.clientOf(c.endpoints...) }

func (c *cluster) clientOf(endpoints ...string) *clientv3.Client {
	return connect(c.t, c.tls, endpoints...)
}

func connect(t testing.TB, config *tls.Config, endpoints ...string) *clientv3.Client {
	client := try(clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: config, Logger: zap.NewNop(), MaxCallSendMsgSize: 16 << 20,
	})).of(t)
	t.Cleanup(func() { client.Close() })
	return client
}

// awaitAll returns when every node serves a linearizable read.
func (c *cluster) awaitAll() {
	for i := range c.nodes {
		c.await(i)
	}
}

func (c *cluster) await(node int) {
	client := c.direct[node]
	eventually(c.t, fmt.Sprintf("node %d", node), func(ctx context.Context) error {
		client.ActiveConnection().ResetConnectBackoff()
		_, err := client.Get(ctx, "health")
		return err
	})
}

// leader is the node that says that it leads. In Esker that is the leader of placement.
func (c *cluster) leader() (leader int) {
	eventually(c.t, "a leader", func(ctx context.Context) error {
		for i, client := range c.direct {
			if !c.nodes[i].isRunning {
				continue
			}
			status, err := client.Status(ctx, c.endpoints[i])
			if err == nil && status.Leader == status.Header.MemberId {
				leader = i
				return nil
			}
		}
		return fmt.Errorf("no node says that it leads")
	})
	return leader
}

// restart kills nodes, starts them again, and waits until all serve.
func (c *cluster) restart(nodes ...int) {
	for _, i := range nodes {
		c.nodes[i].kill()
	}
	for _, i := range nodes {
		c.nodes[i].start()
	}
	c.awaitAll()
}
