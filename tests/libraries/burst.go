// Sends a burst of requests with net/http. tests/python/http_libraries.py describes the arguments and the output.
package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ca, token, url, workers, scan := os.Args[1], os.Args[2], os.Args[3], must(strconv.Atoi(os.Args[4])), os.Args[5]
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(ca)))
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}
	client := http.Client{Transport: transport}
	call := func(method, path, body string) int {
		request := must(http.NewRequest(method, url+path, strings.NewReader(body)))
		request.Header.Set("Authorization", "Bearer "+token)
		response := must(client.Do(request))
		must(io.Copy(io.Discard, response.Body))
		if err := response.Body.Close(); err != nil || response.ProtoMajor != 2 {
			panic(fmt.Sprint(response.Proto, err))
		}
		return response.StatusCode
	}
	call("GET", "/livez", "")
	fmt.Println("ready")
	must(bufio.NewReader(os.Stdin).ReadString('\n'))
	var group sync.WaitGroup
	group.Add(workers)
	for range workers {
		go func() {
			defer group.Done()
			for range 2 {
				fmt.Println(call("GET", scan, ""), call("PUT", "/v1/kv/go", "value"))
			}
		}()
	}
	group.Wait()
}
