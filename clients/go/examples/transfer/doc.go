// Transfer moves 5 from one account to another.
package main
