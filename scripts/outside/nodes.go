package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// timeout is generous, because it must detect hangs without failing on a loaded machine.
const timeout = time.Minute

// client uses no proxy.
var client = http.Client{Timeout: timeout, Transport: &http.Transport{}}

// node is a real node on loopback.
type node struct {
	rest, grpc string
	process    *exec.Cmd
}

// cluster is three nodes, with their files in one folder.
type cluster struct {
	bin, folder string
	nodes       []node
}

// freePorts returns ports that were free a moment ago.
func freePorts(count int) (ports []int) {
	for len(ports) < count {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		ports = append(ports, listener.Addr().(*net.TCPAddr).Port)
	}
	return ports
}

// start returns once all nodes have signed a checkpoint.
func (c *cluster) start() {
	ports := freePorts(6)
	var peers []string
	for _, port := range ports[3:] {
		peers = append(peers, fmt.Sprint("127.0.0.1:", port))
	}
	for at, peer := range peers {
		name := fmt.Sprint("node", at+1)
		path := filepath.Join(c.folder, name)
		config := fmt.Sprintf("[server]\ndata_dir = %q\nlisten_addr = \"127.0.0.1\"\nrest_port = %d\n"+
			"[cluster]\nenabled = true\nnode_id = %q\nconsensus_port = %d\npeers = %s\n",
			path, ports[at], name, ports[3+at], must(json.Marshal(peers)))
		check(os.WriteFile(path+".toml", []byte(config), 0o600))
		process := exec.Command(filepath.Join(c.bin, "maree-db-server"), "--config", path+".toml")
		process.Stderr = must(os.Create(path + ".log"))
		// Kill the node when this program exits for any reason.
		process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		check(process.Start())
		c.nodes = append(c.nodes, node{fmt.Sprint("http://127.0.0.1:", ports[at]), peer, process})
	}
	end := time.Now().Add(timeout)
	for _, each := range c.nodes {
		for {
			text, err := each.request("GET", chain+"checkpoint", "")
			if strings.Count(string(text), "\n\u2014 ") == len(c.nodes) {
				break
			}
			if time.Now().After(end) {
				panic(fmt.Errorf("timed out waiting for all nodes to sign a checkpoint: %s %v", text, err))
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
}

// stop terminates all nodes and waits for them to exit.
func (c *cluster) stop() {
	for _, each := range c.nodes {
		_ = each.process.Process.Signal(syscall.SIGTERM)
	}
	for _, each := range c.nodes {
		_ = each.process.Wait()
	}
}

// printLogs prints the end of each node's log.
func (c *cluster) printLogs() {
	for _, path := range must(filepath.Glob(filepath.Join(c.folder, "*.log"))) {
		log := must(os.ReadFile(path))
		if len(log) > 2000 {
			log = log[len(log)-2000:]
		}
		fmt.Fprintf(os.Stderr, "--- %s\n%s\n", filepath.Base(path), log)
	}
}

// cli runs maree-db-cli against the first node.
func (c *cluster) cli(arguments ...string) {
	options := []string{"--endpoint", c.nodes[0].grpc, "--timeout", fmt.Sprint(timeout.Seconds())}
	command := exec.Command(filepath.Join(c.bin, "maree-db-cli"), append(options, arguments...)...)
	command.Stderr = os.Stderr
	check(command.Run())
}

// write puts count keys.
func (n node) write(count int) {
	for number := 0; number < count; number++ {
		must(n.request("PUT", fmt.Sprint("/v1/kv/key", number, "?timeout_ms=50000"), "value"))
	}
}

// get decodes a JSON document of the REST API.
func (n node) get(path string, document any) {
	check(json.Unmarshal(must(n.request("GET", path, "")), document))
}

func (n node) request(method, path, body string) ([]byte, error) {
	response, err := client.Do(must(http.NewRequest(method, n.rest+path, strings.NewReader(body))))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode >= 300 {
		return nil, fmt.Errorf("%s: %s: %s", path, response.Status, text)
	}
	return text, err
}
