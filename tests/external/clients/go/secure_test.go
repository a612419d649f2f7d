package clients

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
)

// The folder of the certificates that ../test_clients.py issues. It is empty for a plain cluster.
var certsDir = os.Getenv("ESKER_CERTS_DIR")

// security has the files of a client, and nothing for a plain cluster.
func security(name string) config.Security {
	if certsDir == "" {
		return config.Security{}
	}
	stem := filepath.Join(certsDir, "client."+name)
	return config.NewSecurity(filepath.Join(certsDir, "ca.crt"), stem+".crt", stem+".key", nil)
}

// become makes the clients that are opened from now on present this certificate.
func become(t *testing.T, name string) {
	t.Cleanup(config.UpdateGlobal(func(c *config.Config) { c.Security = security(name) }))
}

// expectDenial expects an error that names the client, well before retries would have run out.
func expectDenial(t *testing.T, name string, call func() error) {
	t.Helper()
	began := time.Now()
	err := call()
	if err == nil || !strings.Contains(err.Error(), "permission denied: "+name+" ") {
		t.Fatalf("%s was not refused by name: %v", name, err)
	}
	if took := time.Since(began); took > 10*time.Second {
		t.Errorf("the refusal of %s took %v: %v", name, took, err)
	}
}

func rawGet(client *rawkv.Client, key string) func() error {
	return func() error {
		_, err := client.Get(ctx, []byte(key))
		return err
	}
}

func TestSecureRolesAndTenants(t *testing.T) {
	value, spaced := []byte("value"), rawV2(t)
	control(t, txnV1.splitRoute("shop/m"))

	become(t, "shop")
	shop := newRawClient(t, rawV1)
	check(t, shop.Put(ctx, []byte("shop/a"), value))
	keys, _, err := shop.Scan(ctx, []byte("shop/"), []byte("shop0"), 10)
	check(t, err)
	if len(keys) != 1 {
		t.Errorf("the scan found %q", keys)
	}
	expectDenial(t, "shop", rawGet(shop, "bank/a"))
	expectDenial(t, "shop", func() error { return shop.Put(ctx, []byte("bank/a"), value) })
	expectDenial(t, "shop", func() error { return shop.DeleteRange(ctx, []byte("a"), []byte("z")) })

	transactions := newTxnClient(t, txnV1)
	check(t, transactions.begin(t, "both", "shop/b", "shop/z").Commit(ctx))
	transactions.expect(t, "both", "shop/b", "shop/z")
	expectDenial(t, "shop", func() error { return transactions.begin(t, "v", "bank/b").Commit(ctx) })

	become(t, "reader")
	reader := newRawClient(t, rawV1)
	check(t, rawGet(reader, "shop/a")())
	expectDenial(t, "reader", func() error { return reader.Delete(ctx, []byte("shop/a")) })

	become(t, "in-"+spaced.keyspace)
	check(t, newRawClient(t, spaced).Put(ctx, []byte("a"), value))
	expectDenial(t, "in-"+spaced.keyspace, rawGet(newRawClient(t, rawV1), "shop/a"))
}
