// Package clients tests Esker with the published Go client, github.com/tikv/client-go/v2.
//
// ../test_clients.py runs each top-level test on a new cluster of three processes, and leaves out those
// named TestLong… in its short form. go.mod names the newest client. v2.0.4.mod and the build tag
// v2.0.4 select the old one; newest_test.go and oldest_test.go hold all that differs.
//
// Tests named TestSecure… get a cluster with TLS, and those named …UnderFaults get both kinds.
package clients

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
)

const (
	// Bounds every wait for something that must happen, on a busy machine.
	waitTimeout  = 2 * time.Minute
	pollInterval = 10 * time.Millisecond
)

var (
	ctx       = context.Background()
	placement = strings.Split(os.Getenv("ESKER_PLACEMENT"), ",")
	scheme    = "http://"
)

func TestMain(m *testing.M) {
	// The client logs every retry. ESKER_CLIENT_LOG=info shows them.
	level := os.Getenv("ESKER_CLIENT_LOG")
	if level == "" {
		level = "fatal"
	}
	logger, properties, err := log.InitLogger(&log.Config{Level: level})
	if err != nil {
		panic(err)
	}
	log.ReplaceGlobals(logger, properties)
	if certsDir != "" {
		// The clients under test have the role client. Only an administrator makes keyspaces.
		config.UpdateGlobal(func(c *config.Config) { c.Security = security("app") })
		admin := security("admin")
		settings, err := admin.ToTLSConfig()
		if err != nil {
			panic(err)
		}
		http.DefaultTransport, scheme = &http.Transport{TLSClientConfig: settings}, "https://"
	}
	os.Exit(m.Run())
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// retry repeats an idempotent call until it succeeds, or returns its last error.
func retry(call func() error) error {
	deadline := time.Now().Add(waitTimeout)
	for {
		err := call()
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(pollInterval)
	}
}

func post(url, body string) ([]byte, error) {
	response, err := http.Post(url, "application/json", strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s: %s", url, response.Status, text)
	}
	return text, err
}

// control asks for a fault, and returns when it has happened. ../../control.py lists the routes.
func control(t *testing.T, route string) {
	t.Helper()
	_, err := post(os.Getenv("ESKER_CONTROL")+"/"+route, "")
	check(t, err)
}

// A space is a way in which a client's keys become the cluster's keys.
type space struct {
	api      kvrpcpb.APIVersion
	keyspace string
	// What the client puts before each key.
	prefix string
	// Whether region boundaries are memcomparable.
	encoded bool
}

var (
	rawV1 = space{api: kvrpcpb.APIVersion_V1}
	txnV1 = space{api: kvrpcpb.APIVersion_V1, encoded: true}
)

// newKeyspace creates a keyspace. The mode is 'r' for raw keys and 'x' for transactions.
func newKeyspace(t *testing.T, name string, mode byte) space {
	t.Helper()
	text, err := post(scheme+placement[0]+"/pd/api/v2/keyspaces", fmt.Sprintf(`{"name": %q}`, name))
	check(t, err)
	var created struct{ ID uint32 }
	check(t, json.Unmarshal(text, &created))
	prefix := binary.BigEndian.AppendUint32(nil, uint32(mode)<<24|created.ID)
	return space{kvrpcpb.APIVersion_V2, name, string(prefix), true}
}

// splitRoute is the route of control that splits a region at a key of this space.
func (s space) splitRoute(key string) string {
	route := fmt.Sprintf("split?key=%x", s.prefix+key)
	if s.encoded {
		route += "&encode=1"
	}
	return route
}

func newRawClient(t *testing.T, s space, options ...rawkv.ClientOpt) *rawkv.Client {
	t.Helper()
	options = append(options, rawkv.WithSecurity(config.GetGlobalConfig().Security))
	client, err := rawkv.NewClientWithOpts(ctx, placement, append(rawOptions(s), options...)...)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client.SetAtomicForCAS(true)
}

// configure changes the client's global configuration until the test ends.
func configure(t *testing.T, change func(*config.TiKVClient)) {
	t.Cleanup(config.UpdateGlobal(func(c *config.Config) { change(&c.TiKVClient) }))
}
