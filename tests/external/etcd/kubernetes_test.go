package etcd

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const (
	configMaps = "/api/v1/namespaces/load/configmaps"
	// The kubectl processes that create or delete at once.
	kubectls = 4
)

type kubernetes struct {
	t     *testing.T
	dir   string
	flags []string
}

func startKubernetes(t *testing.T, c *cluster) kubernetes {
	dir, address, token := t.TempDir(), try(control[string]("address", nil)).of(t), rand.Text()
	file := func(name string, content []byte) string {
		must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
		return filepath.Join(dir, name)
	}
	key := x509.MarshalPKCS1PrivateKey(try(rsa.GenerateKey(rand.Reader, 2048)).of(t))
	keyFile := file("accounts.key", pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: key}))
	host, port, _ := net.SplitHostPort(address)
	server := command(context.Background(), filepath.Join(*kubernetesDir, "kube-apiserver"),
		"--etcd-servers", "http://"+strings.Join(c.endpoints, ",http://"), "--cert-dir", dir,
		"--bind-address", host, "--advertise-address", host, "--secure-port", port,
		"--endpoint-reconciler-type", "none", "--service-cluster-ip-range", "10.0.0.0/24",
		"--service-account-key-file", keyFile, "--service-account-signing-key-file", keyFile,
		"--service-account-issuer", "https://"+address,
		"--token-auth-file", file("tokens.csv", []byte(token+",admin,1,system:masters\n")),
		// Lists and watches of config maps go to the store. Other kinds keep the usual cache.
		"--watch-cache-sizes", "configmaps#0")
	var log bytes.Buffer
	server.Stdout, server.Stderr = &log, &log
	must(t, server.Start())
	t.Cleanup(func() {
		_ = server.Process.Kill()
		_ = server.Wait()
		if server.ProcessState.Exited() {
			t.Errorf("kube-apiserver ended by itself: %v", server.ProcessState)
		}
		if t.Failed() {
			t.Logf("the end of kube-apiserver's log:\n%s", log.Bytes()[max(0, log.Len()-6_000):])
		}
	})
	k := kubernetes{t, dir, []string{"--kubeconfig", file("kubeconfig", nil), "--server", "https://" + address,
		"--token", token, "--certificate-authority", filepath.Join(dir, "apiserver.crt"),
		"--cache-dir", filepath.Join(dir, "cache"), "--namespace", "load"}}
	eventually(t, "kube-apiserver", func(context.Context) error {
		time.Sleep(500 * time.Millisecond)
		return try(k.run("get", "--raw", "/readyz")).err
	})
	return k
}

func (k kubernetes) command(ctx context.Context, args ...string) *exec.Cmd {
	return command(ctx, filepath.Join(*kubernetesDir, "kubectl"), append(args, k.flags...)...)
}

func (k kubernetes) run(args ...string) (string, error) {
	cmd, errors := k.command(k.t.Context(), args...), new(strings.Builder)
	cmd.Stderr = errors
	output, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("kubectl %s: %w: %s", strings.Join(args, " "), err, errors)
	}
	return string(output), err
}

// repeat runs kubectl until it reports no failure but that an earlier attempt has succeeded.
func (k kubernetes) repeat(args ...string) (err error) {
	for range 5 {
		if _, err = k.run(args...); err == nil {
			return nil
		}
		if text := err.Error(); strings.Count(text, "(AlreadyExists)") == strings.Count(text, "\n") {
			return nil
		}
	}
	return err
}

type object struct {
	Metadata struct{ Name, ResourceVersion, Continue string }
	Items    []object
	Message  string
}

func (k kubernetes) list(query string) (list object) {
	must(k.t, json.Unmarshal([]byte(try(k.run("get", "--raw", configMaps+query)).of(k.t)), &list))
	return list
}

// watch expects each of count objects to be added and then deleted, once. As a controller does, it
// resumes a watch that ends from the last version that it saw.
func (k kubernetes) watch(version string, count int, events *atomic.Int64) error {
	ctx, cancel := context.WithCancel(k.t.Context())
	defer cancel()
	last := map[string]string{}
	for range 20 {
		cmd := k.command(ctx, "get", "--raw", configMaps+"?watch=1&resourceVersion="+version)
		output, _ := cmd.StdoutPipe()
		if err := cmd.Start(); err != nil {
			return err
		}
		defer func() { _, _ = cmd.Process.Kill(), cmd.Wait() }()
		for lines := bufio.NewScanner(output); lines.Scan(); {
			var event struct {
				Type   string
				Object object
			}
			if json.Unmarshal(lines.Bytes(), &event) != nil || event.Type == "ERROR" {
				k.t.Logf("the watch ended with %s", lines.Text())
				break
			}
			name := event.Object.Metadata.Name
			if step := last[name] + ">" + event.Type; step != ">ADDED" && step != "ADDED>DELETED" {
				return fmt.Errorf("the events of %s are %s", name, step)
			}
			last[name], version = event.Type, event.Object.Metadata.ResourceVersion
			if events.Add(1) == int64(2*count) {
				return nil
			}
		}
		time.Sleep(500 * time.Millisecond)
	}
	return fmt.Errorf("the watch keeps ending, after %d events", events.Load())
}

func TestKubernetes(t *testing.T) {
	count := size(*objects, 200, 10_000)
	c := startCluster(t, clusterOptions{})
	k := startKubernetes(t, c)
	try(k.run("create", "namespace", "load")).of(t)
	name := func(i int) string { return fmt.Sprintf("map-%07d", i) }
	var manifests [kubectls]strings.Builder
	for i := range count {
		fmt.Fprintf(&manifests[i%kubectls], `{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":%q},"data":{"text":%q}}`, name(i), strings.Repeat("x", 500))
	}
	var events atomic.Int64
	version := k.list("").Metadata.ResourceVersion
	watched := inBackground(func() error { return k.watch(version, count, &events) })

	// The leader is killed when the watch has seen so many events.
	acrossAKill := func(killAt int, args ...string) {
		began, leader := time.Now(), c.leader()
		var runs []<-chan error
		for i := range manifests {
			file := filepath.Join(k.dir, fmt.Sprint(i, ".json"))
			must(t, os.WriteFile(file, []byte(manifests[i].String()), 0o600))
			runs = append(runs, inBackground(func() error { return k.repeat(append([]string{args[0], "-f", file}, args[1:]...)...) }))
		}
		for seen, since := events.Load(), time.Now(); seen < int64(killAt); time.Sleep(time.Millisecond) {
			if now := events.Load(); now > seen {
				seen, since = now, time.Now()
			} else if len(watched) > 0 {
				t.Fatal(<-watched)
			} else if time.Since(since) > maxWait {
				t.Fatalf("the watch stays at %d events", seen)
			}
		}
		c.nodes[leader].kill()
		for _, ended := range runs {
			must(t, <-ended)
		}
		t.Logf("kubectl %s: %d objects in %v", args[0], count, time.Since(began).Round(time.Second))
		c.nodes[leader].start()
		c.awaitAll()
	}
	acrossAKill(count/4, "create", "--validate=false")
	c.splitTables()

	limit := fmt.Sprint(max(count/20, 1))
	listed := strings.Fields(try(k.run("get", "configmaps", "--chunk-size", limit, "-o", "name")).of(t))
	equal(t, "the objects that are listed", len(listed), count)
	for i, found := range listed {
		equal(t, "an object of the list", found, "configmap/"+name(i))
	}
	first := k.list("?limit=1")

	// A consistent list of a cached kind waits for a progress notice, if another kind was written last.
	try(k.run("create", "secret", "generic", "cached")).of(t)
	try(k.run("label", "secret", "cached", "changed=yes")).of(t)
	try(k.run("create", "namespace", "later")).of(t)
	equal(t, "the cached list", try(k.run("get", "secrets", "-l", "changed", "-o", "name", "--chunk-size", "0")).of(t), "secret/cached\n")
	fromCache := regexp.MustCompile(`\napiserver_watch_cache_consistent_read_total\{fallback="false",.*resource="secrets",success="true"\} [1-9]`)
	equal(t, "the cache has served it", fromCache.MatchString(try(k.run("get", "--raw", "/metrics")).of(t)), true)

	acrossAKill(count+count/4, "delete", "--wait=false", "--ignore-not-found")
	equal(t, "the objects that are left", len(k.list("").Items), 0)
	// A list goes on at the revision of its first part, unless that was compacted minutes later.
	if output, err := k.run("get", "--raw", configMaps+"?continue="+first.Metadata.Continue); err == nil {
		equal(t, "the remainder of the earlier list", strings.Count(output, `"name":"map-`), count-1)
	} else if !strings.Contains(err.Error(), "too old") {
		t.Fatal(err)
	}
	select {
	case err := <-watched:
		must(t, err)
	case <-time.After(maxWait):
		t.Fatalf("the watch saw %d of %d events", events.Load(), 2*count)
	}
}
