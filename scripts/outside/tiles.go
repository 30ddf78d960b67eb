package main

import (
	"encoding/binary"
	"strings"

	"golang.org/x/mod/sumdb/tlog"
)

// tiles is a tlog.TileReader that fetches tiles from a node, except for one tile whose data is given.
type tiles struct {
	source node
	given  tlog.Tile
	data   []byte
}

func (tiles) Height() int                     { return 8 }
func (tiles) SaveTiles([]tlog.Tile, [][]byte) {}

func (t tiles) ReadTiles(wanted []tlog.Tile) (all [][]byte, err error) {
	for _, tile := range wanted {
		data := t.data
		if tile != t.given {
			data = must(t.source.tile(tile))
		}
		all = append(all, data)
	}
	return all, nil
}

// tile gets a tile. C2SP's paths are Go's without the height, and with "entries" for "data".
func (n node) tile(tile tlog.Tile) ([]byte, error) {
	path := strings.NewReplacer("tile/8/data/", "tile/entries/", "tile/8/", "tile/").Replace(tile.Path())
	return n.request("GET", chain+path, "")
}

// leaves fetches the leaves of a tree, each prefixed with its length as a big-endian uint16.
func (n node) leaves(size int64) (all []byte) {
	for start := int64(0); start < size; start += 256 {
		tile := tlog.Tile{H: 8, L: -1, N: start / 256, W: 256}
		if size-start < 256 {
			tile.W = int(size - start)
		}
		all = append(all, must(n.tile(tile))...)
	}
	return all
}

// rootOf computes the root hash from the output of leaves.
func rootOf(leaves []byte) tlog.Hash {
	var stored []tlog.Hash
	read := tlog.HashReaderFunc(func(indexes []int64) (hashes []tlog.Hash, err error) {
		for _, index := range indexes {
			hashes = append(hashes, stored[index])
		}
		return hashes, nil
	})
	var size int64
	for ; len(leaves) > 0; size++ {
		end := 2 + binary.BigEndian.Uint16(leaves)
		stored = append(stored, must(tlog.StoredHashes(size, leaves[2:end], read))...)
		leaves = leaves[end:]
	}
	return must(tlog.TreeHash(size, read))
}
