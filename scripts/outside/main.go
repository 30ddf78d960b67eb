// Checks the proofs of real nodes with golang.org/x/mod/sumdb. scripts/outside-verifier runs it.
//
// Signatures, proofs and tiles are verified by that library alone. This program knows the layout of a leaf, and where to ask.
package main

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

// chain is the data group's log in the REST API.
const chain = "/v1/tamperlock/1/"

// receipt is a receipt file (docs/receipts.md).
type receipt struct {
	Checkpoint string
	Keys       []string
	Revision   uint64 `json:",string"`
	Leaf       int64
	Data       []byte
	Path       tlog.RecordProof
}

func main() {
	// The nodes get their signal when the thread that started them ends.
	runtime.LockOSThread()
	nodes := cluster{bin: os.Args[1], folder: os.Args[2]}
	defer func() {
		failure := recover()
		if failure != nil {
			nodes.printLogs()
		}
		nodes.stop()
		if failure != nil {
			fmt.Fprintln(os.Stderr, "error:", failure)
			os.Exit(1)
		}
	}()
	nodes.start()
	// Both trees have whole tiles and a partial one.
	nodes.nodes[1].write(300)
	file := filepath.Join(nodes.folder, "order.json")
	nodes.cli("put", "order", "one bell", "--receipt", file)
	nodes.nodes[1].write(300)

	var kept receipt
	check(json.Unmarshal(must(os.ReadFile(file)), &kept))
	old := checkReceipt(kept, "order", "one bell")
	// Another node than the one that gave the receipt.
	checkHistory(nodes.nodes[2], kept, old)
}

// checkReceipt needs no node. It returns the receipt's tree.
func checkReceipt(kept receipt, key, value string) tlog.Tree {
	tree := must(open([]byte(kept.Checkpoint), kept.Keys))
	holds("the receipt's signed checkpoint", []byte(kept.Checkpoint), func(text []byte) error {
		_, err := open(text, kept.Keys)
		return err
	})
	holds("the proof that its leaf is in that tree", kept.Data, func(data []byte) error {
		return tlog.CheckRecord(kept.Path, tree.N, tree.Hash, kept.Leaf, tlog.RecordHash(data))
	})
	holds("the key, value and revision in that leaf", []byte(value), func(value []byte) error {
		put := binary.BigEndian.AppendUint32([]byte{1}, uint32(len(key)))
		writes := tlog.RecordHash(append(append(put, key...), value...))
		if binary.BigEndian.Uint64(kept.Data[2:]) != kept.Revision || !bytes.Equal(kept.Data[18:], writes[:]) {
			return errors.New("the leaf is that of another write")
		}
		return nil
	})
	return tree
}

// checkHistory verifies today's tree with the receipt's keys, and that it begins with the old one.
func checkHistory(asked node, kept receipt, old tlog.Tree) {
	today := must(open(must(asked.request("GET", chain+"checkpoint", "")), kept.Keys))
	var proof struct{ Path tlog.TreeProof }
	asked.get(fmt.Sprintf("%sconsistency?from=%d&to=%d", chain, old.N, today.N), &proof)
	holds(fmt.Sprintf("the proof that %d entries begin with those %d", today.N, old.N), old.Hash[:], func(root []byte) error {
		return tlog.CheckTree(proof.Path, today.N, today.Hash, old.N, *(*tlog.Hash)(root))
	})

	first := tlog.Tile{H: 8, L: 1, N: 0, W: int(today.N / 256)}
	holds("the same proof, made from the tiles", must(asked.tile(first)), func(data []byte) error {
		hashes := tlog.TileHashReader(today, tiles{asked, first, data})
		made, err := tlog.ProveTree(today.N, old.N, hashes)
		if err == nil && !reflect.DeepEqual(made, proof.Path) {
			return errors.New("the tiles give another proof")
		}
		return err
	})
	holds("the root, made from all leaves", asked.leaves(today.N), func(leaves []byte) error {
		if rootOf(leaves) != today.Hash {
			return errors.New("the leaves have another root")
		}
		return nil
	})
}

// open returns the tree of a checkpoint that a majority of the keys has signed.
func open(signed []byte, keys []string) (tlog.Tree, error) {
	var verifiers []note.Verifier
	for _, key := range keys {
		verifiers = append(verifiers, must(note.NewVerifier(key)))
	}
	opened, err := note.Open(signed, note.VerifierList(verifiers...))
	if err != nil {
		return tlog.Tree{}, err
	}
	if 2*len(opened.Sigs) <= len(keys) {
		return tlog.Tree{}, errors.New("no majority has signed")
	}
	lines := strings.Split(opened.Text, "\n")
	return tlog.Tree{N: must(strconv.ParseInt(lines[1], 10, 64)), Hash: must(tlog.ParseHash(lines[2]))}, nil
}

// holds checks that verify accepts the bytes, and refuses them with the fourth one changed.
func holds(what string, input []byte, verify func([]byte) error) {
	if err := verify(input); err != nil {
		panic(fmt.Errorf("%s: %w", what, err))
	}
	changed := append([]byte{}, input...)
	changed[3] ^= 1
	err := verify(changed)
	if err == nil {
		panic(fmt.Errorf("%s: a changed byte is accepted", what))
	}
	fmt.Printf("ok: %s\n    with a changed byte: %v\n", what, err)
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
